//! One shard as an RFC 3261 UAS. The application accepts everything with 200 and hangs up on a
//! timer.

use std::fmt::Display;
use std::time::Duration;

use bytes::Bytes;
use callring_proto::app::{App, Call, Event, Message, Reply};
use callring_proto::base::flow::Flow;
use callring_proto::io::Input;
use callring_proto::shard::Shard;

use crate::{CALLER, Request, World, Zone, crlf, request, shard_config, udp_flow};

struct Test;

impl App for Test {
    type State = u32;

    fn name(&self) -> &'static str {
        "test"
    }

    fn on_event(&self, call: &mut Call<'_, u32>, event: Event) {
        match event {
            Event::Request {
                id,
                message,
                initial: true,
            } => {
                call.respond(id, Reply::new(180));
                if message.header_named("X-Ring").is_some() {
                    return;
                }
                call.set_timer(1, Duration::from_secs(60));
                call.respond(id, Reply::new(200).body("application/sdp", "v=0\r\n"));
            }
            Event::Request { id, message, .. } => {
                *call.state += 1;
                if message.header_named("X-Slow").is_none() {
                    call.respond(id, Reply::new(200));
                }
            }
            Event::Timer(1) => call.hang_up(),
            _ => {}
        }
    }
}

/// A standalone shard whose clock only [`ShardFixture::advance`] moves. The methods return a
/// summary of the messages sent, such as `180 INVITE`.
pub struct ShardFixture {
    pub world: World,
    pub flow: Flow,
    /// The To tag of the latest response.
    pub tag: String,
}

impl Default for ShardFixture {
    fn default() -> Self {
        let mut world = World::standalone(vec![shard_config(Test.into())]);
        world.zone = Zone::new("* lost");
        // The response to a malformed request copies the malformed headers.
        world.allows_malformed = true;
        Self {
            world,
            flow: udp_flow(CALLER),
            tag: String::new(),
        }
    }
}

impl ShardFixture {
    pub fn shard(&self) -> &Shard {
        &self.world.shards(0)[0]
    }

    pub fn bytes(&mut self, bytes: Bytes) -> String {
        let flow = self.flow.clone();
        let before = self.world.sent.len();
        self.world.input(0, Input::Sip { flow, bytes });

        let new = self.world.sent[before..].iter().map(|sent| &sent.message);
        let responses = new.filter(|message| !message.is_request());
        if let Some(tag) = responses.rev().find_map(Message::to_tag) {
            tag.clone_into(&mut self.tag);
        }
        self.world.report()
    }

    /// Delivers text, converting LF to CRLF.
    pub fn raw(&mut self, text: impl Display) -> String {
        self.bytes(crlf(text).into())
    }

    /// A request of the call `c1`, in the dialog of the latest response.
    pub fn request(&self, method: &str, cseq: u32, branch: &str, extra: &str) -> Request {
        let request = request(method, "c1", cseq, branch, extra);
        request.tag("77").to_tag(&self.tag)
    }

    /// Delivers a [`ShardFixture::request`].
    pub fn send(&mut self, method: &str, cseq: u32, branch: &str, extra: &str) -> String {
        self.raw(self.request(method, cseq, branch, extra))
    }

    /// Delivers a request with CSeq 1 and no To tag.
    pub fn initial(&mut self, method: &str, branch: &str, extra: &str) -> String {
        self.raw(self.request(method, 1, branch, extra).to_tag(""))
    }

    pub fn advance(&mut self, span: Duration) -> String {
        self.world.advance(span)
    }
}
