//! Rooms that hold one caller each. A call to an occupied `sip:NAME@..` gets 486 at any node.
//! Occupancy is a shared record, so it survives the death of a node.

use std::time::Duration;

use callring::{App, Call, Event, Media, Reply, SharedVersion};

const TAKE: u16 = 1;
const LEAVE: u16 = 2;
/// A room is released after this time, regardless of what happened to its call.
const ROOM_TTL: Duration = Duration::from_secs(3_600);

#[derive(Debug, Default, serde::Serialize, serde::Deserialize)]
struct Guest {
    room: String,
    key: Option<SharedVersion>,
}

struct Rooms;

impl App for Rooms {
    type State = Guest;
    // A caller may cancel while the write is in flight, so the call must outlive its leg to learn
    // whether it has a room to release.
    const LINGERS: bool = true;

    fn name(&self) -> &'static str {
        "rooms"
    }

    fn on_event(&self, call: &mut Call<'_, Guest>, event: Event) {
        let mut leaves = matches!(event, Event::Ended { .. });
        match event {
            Event::Request {
                message,
                initial: true,
                ..
            } => {
                let user = message.uri().ok().and_then(|uri| uri.user);
                let (room, guest) = (format!("room {}", user.unwrap_or_default()), call.id());
                call.shared(&room)
                    .put_if(TAKE, None, guest.to_string(), ROOM_TTL);
                call.state.room = room;
            }
            Event::Request { id, message, .. } => {
                call.respond(id, Reply::accept(&message, &Media::silent()));
            }
            Event::Shared { id: TAKE, outcome } => {
                let taken = outcome.as_ref().ok().filter(|room| room.written);
                call.state.key = taken.and_then(|room| room.version);
                match (call.open_invite(), &outcome) {
                    (None, _) => leaves = true,
                    (Some((id, invite)), Ok(room)) if room.written => {
                        call.respond(id, Reply::accept(&invite, &Media::silent()));
                    }
                    (Some((id, _)), Ok(_)) => call.respond(id, Reply::new(486)),
                    (Some((id, _)), Err(_)) => call.respond(id, Reply::new(503)),
                }
            }
            _ => {}
        }
        if let Some(key) = call.state.key.take_if(|_| leaves) {
            let room = call.state.room.clone();
            call.shared(&room).remove_if(LEAVE, key);
        }
    }
}

fn main() -> std::process::ExitCode {
    callring::run(Rooms)
}
