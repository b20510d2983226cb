//! The applications that several tests run.

use callring_apps::B2bua;
use callring_apps::routing::Plan;
use callring_proto::app::{App, Call, Event, Message, Reply, Source};
use callring_proto::sip::sdp::Media;

pub(crate) const URI: &str = "sip:service@example.com";

/// An application without configuration, whose event handler is a function.
pub(crate) struct Handler<S>(pub(crate) fn(&mut Call<'_, S>, Event));

impl<S> App for Handler<S>
where
    S: serde::Serialize + serde::de::DeserializeOwned + Default + std::fmt::Debug + Send + 'static,
{
    type State = S;

    fn name(&self) -> &'static str {
        "app"
    }

    fn on_event(&self, call: &mut Call<'_, S>, event: Event) {
        self.0(call, event);
    }
}

pub(crate) fn accept(request: &Message) -> Reply {
    Reply::accept(request, &Media::silent())
}

pub(crate) fn answer<S>(call: &mut Call<'_, S>) {
    let (id, invite) = call.open_invite().expect("the caller is waiting");
    call.respond(id, accept(&invite));
}

/// Accepts every request, and counts the DTMF digits.
pub(crate) fn digits() -> Handler<u32> {
    Handler(|call, event| {
        if let Event::Request { id, message, .. } = event {
            *call.state += u32::from(message.digit().is_some());
            call.respond(id, accept(&message));
        }
    })
}

/// Tries two targets in turn.
pub(crate) fn bridge() -> impl App {
    B2bua::new(|_: &Message, _: Source<'_>| {
        Ok(Plan {
            targets: vec![
                "sip:first@pbx.example.com".to_owned(),
                "sip:second@192.0.2.20".to_owned(),
            ],
            ..Plan::default()
        })
    })
}
