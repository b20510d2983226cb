//! The webhook application of the queues workload, with its agents and its trunk.

use std::sync::Arc;

use callring_apps::remote::{Remote, agent_of};
use callring_apps::routing::{DialPlan, Peer, RoutingConfig};
use callring_proto::app::{Apps, PeerRules, RegistrationLimits};
use callring_proto::base::time::Duration;
use callring_proto::queues::limits::CALLERS_MAX;
use callring_proto::queues::{Agent, ListedAgents, QueueName};
use callring_proto::sip::Uri;
use serde_json::{Value, json};

use crate::apps::{self, DOMAIN};
use crate::combined::phone::PASSWORD;
use crate::remote::{APP, Delivery, MediaEngine, Webhook};
use crate::ua::Host;

pub(super) const SALES: &str = "sales";
pub(super) const SUPPORT: &str = "support";
pub(super) const AGENTS: usize = 5;
/// The agent that is a registered phone. The others are URIs.
pub(super) const REGISTERED_AGENT: usize = 1;
/// The agent that each `enqueue` lists for [`SALES`].
pub(super) const SALES_AGENT: usize = 0;
/// The agents that the configuration lists for [`SUPPORT`].
pub(super) const SUPPORT_AGENTS: [usize; 2] = [REGISTERED_AGENT, 4];

/// How long an agent rings.
pub(super) const RING_TIME: Duration = Duration::from_secs(6);
/// How long a leg that has dialled a queue waits for a caller.
pub(super) const TAKER_WAIT: Duration = Duration::from_secs(10);
/// The `max_calls` of the trunk.
pub(super) const CHANNELS: u32 = 5;

pub(super) fn queue_name(name: &str) -> QueueName {
    QueueName {
        app: APP.to_owned(),
        name: name.to_owned(),
    }
}

pub(super) fn user(agent: usize) -> String {
    format!("agent{agent}")
}

pub(super) fn target(agent: usize) -> String {
    match agent {
        REGISTERED_AGENT => format!("registered:{}@{DOMAIN}", user(agent)),
        _ => format!("sip:{}@{}", user(agent), Host::Callees.address(agent)),
    }
}

pub(super) fn agent(index: usize) -> Agent {
    agent_of(&target(index)).expect("a valid target")
}

pub(super) fn apps() -> Apps {
    let carrier = Host::Carrier.address(0);
    let trunk = Peer {
        sources: vec![carrier.ip().into()],
        rules: PeerRules {
            name: "carrier".to_owned(),
            addresses: vec![carrier],
            max_calls: Some(CHANNELS),
            ..PeerRules::default()
        },
        ..Peer::default()
    };
    let plan = DialPlan::new(RoutingConfig {
        peers: vec![trunk],
        ..RoutingConfig::default()
    });

    let listed = ListedAgents {
        queue: queue_name(SUPPORT),
        agents: SUPPORT_AGENTS.map(agent).into(),
        max: CALLERS_MAX,
        is_only_queue: false,
    };
    let settings = Webhook::settings(MediaEngine::Absent);
    let remote = Remote::new(settings, Arc::new(plan)).listed_agents(Some(listed));
    let users = apps::users([user(REGISTERED_AGENT)].into_iter(), PASSWORD);

    Apps::from(remote)
        .users(users.into())
        .registrar(RegistrationLimits::default())
}

/// Returns the commands for an event.
pub(super) fn respond(delivery: &Delivery<'_>) -> Value {
    match delivery.body["event"].as_str() {
        Some("incoming") => {
            let uri = Uri::parse(delivery.body["uri"].as_str().expect("a string"));
            let user = uri.ok().and_then(|uri| uri.user_text());
            on_incoming(&user.expect("each phone dials a user"))
        }
        Some("failed") => json!([{"hangup": {}}]),
        _ => json!([]),
    }
}

/// The dialled user selects the commands, and has their arguments.
fn on_incoming(user: &str) -> Value {
    let number = |text: &str| text.parse::<usize>().expect("a number");
    match Vec::from_iter(user.split('-'))[..] {
        ["wait", queue, priority, strategy] => {
            let mut enqueue = json!({
                "name": queue,
                "priority": number(priority),
                "strategy": strategy,
                "ring_s": RING_TIME.as_secs(),
            });
            if queue == SALES {
                enqueue["agents"] = json!([target(SALES_AGENT)]);
                enqueue["wrap_up_s"] = json!(1);
            }
            json!([{"enqueue": enqueue}])
        }
        ["take", queue] => {
            let to = format!("queue:{queue}");
            let dial = json!({"to": to, "join": "caller", "ring_s": TAKER_WAIT.as_secs()});
            json!([{"answer": {}}, {"dial": dial}])
        }
        ["dial", agent] => {
            let to = target(number(agent));
            json!([{"dial": {"to": to, "join": "caller", "ring_s": RING_TIME.as_secs()}}])
        }
        _ => json!([{"answer": {}}]),
    }
}
