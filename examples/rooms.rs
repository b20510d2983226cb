//! Rooms that hold one caller each. A call to an occupied `sip:NAME@..` gets 486 at any node.
//! Occupancy is a lock in a shared record. It survives the death of a node, and ends with its call.

use callring::{App, Call, Event, Media, Reply};

const ROOM: u16 = 1;

struct Rooms;

impl App for Rooms {
    type State = ();

    fn name(&self) -> &'static str {
        "rooms"
    }

    fn on_event(&self, call: &mut Call<'_, ()>, event: Event) {
        match event {
            Event::Request {
                message,
                initial: true,
                ..
            } => {
                let user = message.uri().ok().and_then(|uri| uri.user);
                let room = format!("room {}", user.unwrap_or_default());
                let guest = call.id().to_string();
                call.shared(&room).lock(ROOM, guest);
            }
            Event::Request { id, message, .. } => {
                call.respond(id, Reply::accept(&message, &Media::silent()));
            }
            Event::Shared { id: ROOM, outcome } => match (call.open_invite(), outcome) {
                (Some((id, invite)), Ok(room)) if room.written => {
                    call.respond(id, Reply::accept(&invite, &Media::silent()));
                }
                (Some((id, _)), Ok(_)) => call.respond(id, Reply::new(486)),
                (Some((id, _)), Err(_)) => call.respond(id, Reply::new(503)),
                (None, _) => call.hang_up(), // Another call has taken the room during an outage.
            },
            _ => {}
        }
    }
}

fn main() -> std::process::ExitCode {
    callring::run(Rooms)
}
