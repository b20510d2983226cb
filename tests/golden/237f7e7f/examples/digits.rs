//! A UAS that counts the DTMF digits that a caller sends by SIP INFO. The count is replicated with
//! the call, so if the node fails, another node continues from the same count.

use callring::{App, Call, Event, Media, Reply};

struct Digits;

impl App for Digits {
    type State = u32; // the number of digits received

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
