//! Calls that outlive their legs (PROTOCOL.md rules 28 to 30). The application executes commands
//! from signals and logs events in its state.

mod idempotent;
mod legless;
mod superseded;

use bytes::Bytes;
use callring_proto::app::{
    App, Apps, BoxError, Call, Dial, Event, Reply, Signal, SignalError, SignalRejection, Task,
    TaskId,
};
use callring_proto::base::ids::CallId;
use callring_proto::base::quota::Quotas;
use callring_proto::cluster::policy::Replication;
use callring_proto::io::{CallDetail, ControlRequest, ControlResponse};
use callring_testkit::{MS, SECOND, StrictUa, World, request, sealer};

struct LoggingApp;

fn execute(call: &mut Call<'_, Vec<String>>, command: &str) {
    match command {
        "stay" => call.set_timer(0, 100_000 * SECOND),
        "later" => call.set_timer(1, 30 * SECOND),
        "dial" => drop(call.dial(Dial::new("sip:b@192.0.2.9:5070", "<sip:us@192.0.2.1>"))),
        "task" => call.run_task(60, Task::of_state("large")),
        "huge" => call.run_task(70, Task::of_state("too large")),
        "full" => call.reject_signal(SignalRejection::Full),
        "draw" => call.state.push(call.random(1).to_string()),
        "age" => call.state.push(format!("{} s", call.age().as_secs())),
        _ => {
            if let (Ok(status), Some((id, _))) = (command.parse(), call.open_invite()) {
                call.respond(id, Reply::new(status));
            }
        }
    }
}

impl App for LoggingApp {
    type State = Vec<String>;
    const LINGERS: bool = true;

    fn name(&self) -> &'static str {
        "diary"
    }

    fn check_originate(&self, order: &[u8]) -> Result<(), BoxError> {
        Ok(order.first().map(drop).ok_or("empty")?)
    }

    fn payload(&self, _: CallId, _: &Self::State, id: TaskId) -> Bytes {
        vec![b'x'; usize::from(id) * 1_000].into()
    }

    fn version(&self, _: &Self::State) -> Option<String> {
        Some("7".to_owned())
    }

    fn on_event(&self, call: &mut Call<'_, Self::State>, event: Event) {
        match event {
            Event::Request { initial: true, .. } => execute(call, "180"),
            Event::Request { id, .. } => call.respond(id, Reply::new(200)),
            Event::Signal(body) if body == Signal::HANG_UP => call.cancel_timer(0),
            Event::Signal(body) | Event::Originate(body) => {
                let text = String::from_utf8_lossy(&body);
                text.split(' ').for_each(|command| execute(call, command));
            }
            Event::Timer(_) => execute(call, "dial"),
            Event::Ended { .. } if call.dialog().call_id != "c" => execute(call, "later"),
            Event::Ended { cause, .. } => {
                call.state.push(format!("{cause:?}"));
                execute(call, "stay");
            }
            Event::Task { outcome, .. } => call
                .state
                .push(format!("{:?}", outcome.map(|bytes| bytes.len()))),
            Event::Adopted => call.state.push("adopted".to_owned()),
            _ => {}
        }
    }
}

fn world_with(change: impl Fn(&mut Quotas)) -> World {
    let mut quotas = Quotas::default();
    change(&mut quotas);
    let (mut world, policy) = (World::new(3), Replication::default());
    world.start_with(&Apps::from(LoggingApp).quotas(quotas), &policy);
    world.advance(5 * SECOND);
    world
}

fn ringing(world: &mut World) -> CallId {
    world.send(0, "INVITE", "c", 1, "i", "");
    assert_eq!(world.advance(50 * MS), "180 INVITE");
    world.key_of("c")
}

fn answered(world: &mut World) -> CallId {
    let key = ringing(world);
    assert_eq!(signal(world, 0, key, "200"), "200 INVITE");
    caller(world, 0, "ACK", 1);
    key
}

/// Sends a request in the caller's dialog and returns what the nodes send.
fn caller(world: &mut World, node: usize, method: &str, number: u32) -> String {
    let tag = format!("To-tag: {}\n", world.tag_of("c"));
    world.send(node, method, "c", number, &format!("b{number}"), &tag);
    world.advance(300 * MS)
}

/// Responds to our latest request with this method.
fn callee(world: &mut World, node: usize, method: &str, status: u16) -> String {
    let extra = "To-tag: b\nContact: <sip:b@192.0.2.9:5070>\n";
    world.respond(node, &world.latest(method).message, status, extra, "");
    world.advance(50 * MS)
}

fn signal_result(world: &mut World) -> Option<Result<(), SignalError>> {
    world.answers.pop_back().map(|answer| match answer {
        ControlResponse::Signal(taken) => taken,
        other => panic!("{other:?}"),
    })
}

/// Sends a signal, checks that it is accepted and returns what the nodes send.
fn signal(world: &mut World, node: usize, key: CallId, commands: &str) -> String {
    world.signal_call(node, key, commands);
    let sent = world.advance(400 * MS);
    assert_eq!(signal_result(world), Some(Ok(())), "{commands}");
    sent
}

fn owner(world: &mut World) -> usize {
    let owners = world.owners();
    assert_eq!(owners.len(), 1, "{owners:?}");
    owners[0]
}

fn detail_at(world: &mut World, node: usize, key: CallId) -> CallDetail {
    match world.control(node, ControlRequest::Call(key)) {
        ControlResponse::Call(Some(detail)) => *detail,
        other => panic!("{other:?}"),
    }
}

fn detail(world: &mut World, key: CallId) -> CallDetail {
    let node = owner(world);
    detail_at(world, node, key)
}
