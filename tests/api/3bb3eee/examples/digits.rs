//! A UAS that counts the keys its caller presses. The count lies in the call's record: when the
//! node dies, another one goes on counting.

use callring::{App, Call, Event, Media, Reply};

struct Digits;

impl App for Digits {
    type State = u32; // keys so far

    fn name(&self) -> &'static str {
        "digits"
    }

    fn on_event(&self, call: &mut Call<'_, u32>, event: Event) {
        if let Event::Request { id, message, .. } = event {
            *call.state += u32::from(message.digit().is_some());
            let reply = Reply::accept(&message, &Media::silent());
            call.respond(id, reply.header("X-Digits", &call.state.to_string()));
        }
    }
}

fn main() -> std::process::ExitCode {
    callring::run(Digits)
}
