//! Clusters whose nodes run different builds of an application.

use callring_proto::app::{App, Call, Event};
use callring_testkit::testing::{Cluster, kill_owner_at_every_step};

use crate::apps::{Handler, URI, accept, digits};
use crate::{assert_has, failure_of};

/// The next build of [`digits`], which keeps the digits themselves.
struct DigitString;

impl App for DigitString {
    type State = String;
    const STATE_VERSION: u16 = 2;

    fn name(&self) -> &'static str {
        "app"
    }

    fn upgrade(_: u16, state: &[u8]) -> Option<String> {
        Some("?".repeat(postcard::from_bytes(state).ok()?))
    }

    fn on_event(&self, call: &mut Call<'_, String>, event: Event) {
        if let Event::Request { id, message, .. } = event {
            call.state.extend(message.digit());
            call.respond(id, accept(&message));
        }
    }
}

#[test]
fn state_is_upgraded_when_each_node_is_stopped_or_killed() {
    for replace in [Cluster::stop, Cluster::kill] {
        let cluster = Cluster::start(digits);
        let caller = cluster.call(URI);
        caller.dtmf('1');

        cluster.deploy(|| DigitString);
        for node in 0..Cluster::NODES {
            replace(&cluster, node);
        }

        caller.dtmf('2');
        assert_eq!(cluster.state::<String>(&caller), "?2");
    }
}

#[test]
fn upgrade_survives_a_kill_at_every_step() {
    kill_owner_at_every_step(digits, |cluster| {
        let caller = cluster.call(URI);
        caller.dtmf('1');

        cluster.deploy(|| DigitString);
        for node in 0..Cluster::NODES {
            cluster.stop(node);
        }

        caller.dtmf('2');
        assert_eq!(cluster.state::<String>(&caller), "?2");
    });
}

#[test]
fn changed_state_without_a_new_version_fails_the_test() {
    let cluster = Cluster::start(digits);
    cluster.call(URI).dtmf('1');

    cluster.deploy(|| Handler::<(u32, String)>(|_, _| {}));
    let failure = failure_of(|| (0..Cluster::NODES).for_each(|node| cluster.kill(node)));
    assert_has(&failure, &["cannot read call"]);
}
