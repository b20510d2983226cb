//! The owner of a call from behind NAT dies at each step of its setup, with and without an engine.

use std::collections::BTreeSet;

use callring_apps::b2bua::auto_relay::AutoRelay;
use callring_proto::app::{Apps, Method};
use callring_testkit::{MS, Sent, World, request};

use super::{B2bua, CALLEE, CALLER, MediaEngines, execute, host, route, sdp};
use crate::b2bua::endpoint::Endpoint;

const PRIVATE: &str = "192.168.1.5";
/// The call is established after fewer steps than this.
const SETUP_STEPS: u32 = 30;

struct Site {
    world: World,
    caller: Endpoint,
    callee: Endpoint,
    engines: MediaEngines,
    /// The final status of the caller's INVITE.
    status: Option<u16>,
    delivered: usize,
}

impl Site {
    fn new(live_engine: u8) -> Self {
        let apps = |_| Apps::from(AutoRelay::new(B2bua::new(route), BTreeSet::new()));
        let mut world = World::with_apps(3, apps);
        world.change(0, |_| {});
        world.advance(MS * 5_000);

        let mut engines = MediaEngines::default();
        engines.live = live_engine;
        Self {
            delivered: world.sent.len(),
            world,
            caller: Endpoint::new(CALLER),
            callee: Endpoint::new(CALLEE),
            engines,
            status: None,
        }
    }

    /// Sends the INVITE, unless it has its final response.
    fn transmit_invite(&mut self) {
        if self.status.is_none() {
            let invite = request("INVITE", "c", 1, "1", "").uri("sip:one@192.0.2.1");
            let bytes = invite.sdp(&sdp(PRIVATE, "")).bytes();
            self.caller.outbox.push((0, bytes));
        }
    }

    fn deliver(&mut self, sent: &Sent) {
        let message = &sent.message;
        let is_for_caller = CALLER.parse() == Ok(sent.to);
        match message.status() {
            None if is_for_caller => self.caller.on_request(sent, self.world.now),
            None => self.callee.on_request(sent, self.world.now),
            Some(status @ 200..) if *message.method() == Method::Invite => {
                if self.status.replace(status).is_none() && status == 200 {
                    let dialogs = &mut self.caller.dialogs;
                    dialogs.insert("c".to_owned(), host(message.body()));
                }
                let ack = request("ACK", "c", 1, "ack", "").to_tag(message.to_tag().unwrap());
                self.caller.outbox.push((0, ack.bytes()));
            }
            Some(_) => {}
        }
    }

    /// Delivers what the nodes have sent, and advances by `ms`. All nodes share one address.
    fn step(&mut self, ms: u32) {
        let sent = self.world.sent[self.delivered..].to_vec();
        self.delivered += sent.len();
        sent.iter().for_each(|sent| self.deliver(sent));

        let holder = self.world.live()[0];
        for endpoint in [&mut self.caller, &mut self.callee] {
            endpoint.on_time(self.world.now);
            for (_, bytes) in endpoint.outbox.drain(..) {
                self.world.packet_from(endpoint.address, holder, bytes);
            }
        }
        for task in std::mem::take(&mut self.world.tasks) {
            let outcome = execute(&mut self.engines, &task.1);
            self.world.task_done(&task, outcome);
        }
        self.world.advance(MS * ms);
    }
}

#[test]
fn call_gets_audio_although_its_owner_dies() {
    for live_engine in [1, 0] {
        let mut connected = 0;
        for fatal_step in 0..SETUP_STEPS {
            let mut site = Site::new(live_engine);
            site.transmit_invite();
            (0..fatal_step).for_each(|_| site.step(1));
            site.world.kill(0);
            for _ in 0..8 {
                site.transmit_invite();
                (0..20).for_each(|_| site.step(25));
            }

            // SIP.md S3.3: a call whose owner dies before the first record is rejected.
            let context = format!("engine {live_engine}, step {fatal_step}");
            if site.status == Some(500) {
                assert!(site.callee.dialogs.is_empty(), "{context}");
                continue;
            }

            connected += 1;
            let dialogs = [&site.caller, &site.callee].map(|endpoint| &endpoint.dialogs);
            let hosts = Vec::from_iter(dialogs.into_iter().flat_map(|dialogs| dialogs.values()));
            if live_engine == 0 {
                assert_eq!(hosts, [site.callee.host(), PRIVATE], "{context}");
            } else {
                assert_eq!(hosts, ["e1"; 2], "{context}");
            }
        }
        assert!(connected > SETUP_STEPS / 2, "{connected}");
    }
}
