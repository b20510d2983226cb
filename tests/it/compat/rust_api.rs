//! Rust programs that follow the manual of the last release must compile unchanged. These are its
//! examples, and the expressions that its pages show.

#![expect(dead_code, reason = "the check is that this module compiles")]

#[path = "../../golden/237f7e7f/examples/b2bua.rs"]
mod b2bua;
#[path = "../../golden/237f7e7f/examples/dial.rs"]
mod dial;
#[path = "../../golden/237f7e7f/examples/digest.rs"]
mod digest;
#[path = "../../golden/237f7e7f/examples/digits.rs"]
mod digits;
#[path = "../../golden/237f7e7f/examples/lookup.rs"]
mod lookup;
#[path = "../../golden/237f7e7f/examples/rooms.rs"]
mod rooms;
#[path = "../../golden/237f7e7f/examples/uas.rs"]
mod uas;

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::process::ExitCode;
use std::time::Duration;

use callring::apps::b2bua::{Plan, Router};
use callring::store::{Key, Store};
use callring::{
    App, AppSelection, Apps, BoxError, Call, CallId, Dial, Event, Media, Message, Method, Node,
    Outcome, Periodic, Reply, RequestId, SharedVersion, Source, Task, TaskRun, Tasks,
};

struct Menu;

impl App for Menu {
    type State = u32;

    const STATE_VERSION: u16 = 2;
    const LINGERS: bool = true;

    fn name(&self) -> &'static str {
        "menu"
    }

    fn upgrade(_version: u16, _state: &[u8]) -> Option<u32> {
        None
    }

    fn begin(&self, _order: &[u8]) -> Result<(Dial, u32), BoxError> {
        Err("no order is valid".into())
    }

    fn on_event(&self, call: &mut Call<'_, u32>, event: Event) {
        match event {
            Event::Adopted | Event::Timer(1) | Event::Signal(_) | Event::Task { .. } => {}
            Event::Shared {
                outcome: Ok(record),
                ..
            } => *call.state += u32::from(record.written),
            Event::Ended { cause: _cause, .. } => {}
            _ => {}
        }
    }
}

/// "Common operations" in docs/embedding.md, and docs/cdr.md.
fn operations(call: &mut Call<'_, u32>, id: RequestId, message: &Message, address: SocketAddr) {
    let (after, answer, uri) = (Duration::from_secs(1), String::new(), String::new());
    let media = Media::at(address);
    let _ = media.agreed(message.sdp());
    call.respond(id, Reply::new(200).body("application/sdp", answer));
    call.respond(
        id,
        Reply::new(302).header("Contact", "<sip:desk@10.0.0.20>"),
    );
    let _ = call.open_invite();
    call.set_timer(1, after);
    call.run_task(1, Task::new("name", "payload"));
    call.run_task(1, Task::post("http://localhost/", &serde_json::json!({})));
    call.request(Method::Refer, vec![("Refer-To".into(), uri)], None);
}

fn dial_and_explain(call: &mut Call<'_, u32>, dial: Dial, outcome: Outcome) {
    call.dial(dial);
    call.explain_end(outcome);
}

/// "Shared records" in docs/embedding.md.
fn shared_records(call: &mut Call<'_, u32>, seen: SharedVersion, lasts: Duration) {
    call.shared("name").get(1);
    call.shared("name").put(1, "value", lasts);
    call.shared("name").put_if(1, Some(seen), "value", lasts);
    call.shared("name").put_if(1, None, "value", lasts);
    call.shared("name").remove(1);
    call.shared("name").remove_if(1, seen);
}

async fn from_outside(node: &Node, key: CallId) -> Result<CallId, BoxError> {
    node.signal(key, "body").await?;
    Ok(node.originate("order").await?)
}

fn several_applications(choose: fn(&Message, Source<'_>) -> Result<AppSelection, u16>) -> Apps {
    let apps = Apps::from(Menu).with(Menu).chosen_by(choose);
    apps.session_expires(Some(1800))
}

async fn sweep_old_rows(_run: TaskRun) -> Result<String, Infallible> {
    Ok(String::new())
}

/// "Periodic tasks" in docs/embedding.md.
#[rustfmt::skip]
fn periodic_task(app: Menu) -> ExitCode {
    let sweep = Periodic::new("sweep", Duration::from_secs(60), |tick| {
        Task::new("sweep", tick.number.to_string())
    });
    callring::run_with(Apps::from(app).periodic(sweep), Tasks::builtin().with("sweep", sweep_old_rows))
}

struct Rejecting;

impl Router for Rejecting {
    fn route(&self, _invite: &Message, _source: Source<'_>) -> Result<Plan, Reply> {
        Err(Reply::new(404))
    }
}

/// docs/persistence.md.
struct Database;

impl Store for Database {
    fn list(&mut self) -> io::Result<Vec<(Key, Vec<u8>)>> {
        Ok(Vec::new())
    }

    fn write(&mut self, _changes: &[(Key, Option<Vec<u8>>)]) -> io::Result<()> {
        Ok(())
    }

    fn clear(&mut self) -> io::Result<()> {
        Ok(())
    }
}
