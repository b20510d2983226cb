//! The host of the queues decides only from complete facts (QUEUES.md Q3 and Q7).

use std::time::Duration;

use callring_proto::base::ids::{CallId, MemberId};
use callring_proto::base::time::Instant;
use callring_proto::io::{ControlRequest, ControlResponse};
use callring_proto::queues::{
    Agent, CallTickets, CallerSelection, Effect, Environment, Instruction, Login, QueueName,
    Queues, Request, Role, ShardAddress, Status, Term, Ticket, TrunkLimits,
};
use callring_testkit::{MS, SECOND, World};

const AGENTS: usize = 6;

fn queue() -> QueueName {
    QueueName {
        app: "menu".to_owned(),
        name: "sales".to_owned(),
    }
}

fn status(world: &mut World) -> Status {
    world.advance(2 * SECOND);
    match world.answers.pop_front() {
        Some(ControlResponse::Queues(Ok(status))) => status,
        other => panic!("{other:?}"),
    }
}

#[test]
fn new_host_knows_the_logins_that_a_failed_member_has_stored() {
    for failed in 0..3 {
        let mut world = World::new(3);
        world.links.delay = 5 * MS;
        for number in 0..AGENTS {
            let agent = Agent {
                identity: format!("agent{number}@example.com"),
                target: format!("sip:agent{number}@example.com"),
            };
            let login = Request::SetLogin(queue(), agent, Login::Available);
            world.ask(0, ControlRequest::Queues(login));
            assert_eq!(status(&mut world), Status::Changed);
        }

        world.crash(failed);
        let show = Request::Show(queue(), CallerSelection::Range { skip: 0, limit: 0 });
        world.ask((failed + 1) % 3, ControlRequest::Queues(show));
        let Status::Queue(detail) = status(&mut world) else {
            panic!("the request is for a queue");
        };
        assert_eq!(detail.agents.len(), AGENTS, "node {failed}");
    }
}

/// A trunk of five channels, with this number of calls in the gossip.
struct Gossip(u32);

impl Environment for Gossip {
    fn trunk_limits(&self, _: &str) -> TrunkLimits {
        TrunkLimits {
            max_calls: Some(5),
            counted_calls: self.0,
            free_rate: None,
        }
    }
}

#[test]
fn channel_is_not_granted_while_incoming_calls_would_find_it_counted() {
    let mut now = Instant::START;
    let (member, mut queues) = (MemberId::default(), Queues::default());
    let term = Term::of(vec![(member, 1)]);
    queues.set_term(ShardAddress { member, shard: 0 }, term, now);

    let ticket = Ticket {
        number: 0,
        revision: 0,
        issued_ms: 0,
        place: Some(1),
        role: Role::Outbound {
            trunks: vec![Some("trunk".to_owned())],
            granted: None,
        },
    };
    let tickets = CallTickets {
        epoch: 1,
        age: Duration::ZERO,
        tickets: vec![ticket],
    };
    queues.reporter.publish(CallId::default(), tickets, now);

    let mut is_granted = |gossip| {
        let mut effects = Vec::new();
        for _ in 0..3 {
            now += SECOND;
            queues.on_timeout(now);
            effects.extend(std::iter::from_fn(|| queues.poll(&gossip, now)));
            queues.reporter.set_complete();
        }
        effects.iter().any(|effect| match effect {
            Effect::Order(_, order) => matches!(order.instruction, Instruction::Assign(..)),
            _ => false,
        })
    };
    assert!(!is_granted(Gossip(4)));
    assert!(is_granted(Gossip(3)));
}
