//! A TwiML application behind the product's interpreter. It checks that no document is requested
//! with two tokens, that an update that was accepted takes effect, and that each leg's callbacks
//! arrive in order and end with the last.

use std::collections::BTreeMap;

use callring_apps::remote::task_payloads::DeliveryOutcome;
use callring_proto::base::ids::CallId;
use callring_twiml::{Effect, Form, Interpreter, Queued, Reply, Request, Settings, Target, Update};
use serde_json::{Value, json};

use super::customer::APP;
use crate::media::is_bridged;
use crate::ua::{Host, index_of};

const BASE: &str = "http://app.example";
/// An update leads to the document with the next multiple of this as its number.
const SERIES: u32 = 10_000;

/// A call in the menu, and the series of documents that it must be in.
#[derive(Debug, Default)]
struct MenuCall {
    /// The series of the last update that was sent, and of the last that was accepted.
    sent: u32,
    accepted: u32,
    /// How many documents of earlier series it has requested since then.
    outdated: u32,
}

/// What the application has found wrong with a request.
pub(super) enum Violation {
    /// The update with this series has had no effect. It is a change that a heal may discard.
    LostUpdate(u32),
    Other(String),
}

#[derive(Debug, Default)]
pub(crate) struct TwimlServer {
    /// By call and URL. Each URL has the number of its document.
    tokens: BTreeMap<(CallId, String), String>,
    /// By call and `CallSid`: the last `SequenceNumber`, and whether that was the leg's end.
    callbacks: BTreeMap<(CallId, String), (u32, bool)>,
    menu_calls: BTreeMap<CallId, MenuCall>,
    /// The call and the series of each update whose outcome is unknown, by its request's number.
    updates: BTreeMap<u64, (CallId, u32)>,
}

fn param<'a>(request: &'a Request, wanted: &str) -> &'a str {
    let found = request.params.iter().find(|(name, _)| name == wanted);
    found.map_or("", |(_, value)| value)
}

/// Returns the number of the requested document, and the index of the call.
fn numbers(request: &Request) -> (u32, usize) {
    let number = request.target.url.rsplit('/').next().unwrap_or_default();
    let phone = param(request, "From")
        .rsplit('@')
        .next()
        .unwrap_or_default();
    let phone = phone.parse().expect("a phone's URI has its address");
    (number.parse().expect("a number"), index_of(phone))
}

/// Plays a menu in a loop, or dials the callee until it answers or is busy. The call ends with the
/// callee's leg, as the endpoint checker expects.
fn document(request: &Request) -> String {
    let (number, call) = numbers(request);
    let next = number + 1;
    let verbs = match param(request, "DialCallStatus") {
        _ if !is_bridged(call) => format!(
            r#"<Gather action="{next}" numDigits="1"><Play>a</Play></Gather><Redirect>{next}</Redirect>"#
        ),
        "completed" => "<Hangup/>".to_owned(),
        "busy" => r#"<Pause length="3600"/>"#.to_owned(),
        _ => format!(
            r#"<Play>a</Play><Dial action="{next}"><Sip statusCallback="/leg" statusCallbackEvent="initiated ringing answered completed">sip:call{call}@{}</Sip></Dial>"#,
            Host::Callees.address(call)
        ),
    };
    format!("<Response>{verbs}</Response>")
}

impl TwimlServer {
    /// Responds to an event at `now` ms.
    pub(super) fn respond(
        &mut self,
        key: CallId,
        event: &Value,
        now: u64,
    ) -> (DeliveryOutcome, Result<(), Violation>) {
        let target = |path| Target {
            url: format!("{BASE}/{path}"),
            is_get: false,
        };
        let settings = Settings {
            voice: target("0"),
            status: Some(target("leg")),
            ..Settings::default()
        };
        let mut interpreter = Interpreter::new(&settings, &|_| 0, event, now);
        let mut verdict = Ok(());

        if let Some((request, token)) = interpreter.request() {
            verdict = self.check_series(key, &request);
            if *self
                .tokens
                .entry((key, request.target.url.clone()))
                .or_insert(token.clone())
                != token
            {
                verdict = Err(Violation::Other(format!(
                    "{} is requested with a second token",
                    request.target.url
                )));
            }

            let body = document(&request).into_bytes();
            interpreter.on_reply(
                Ok(Reply {
                    status: 200,
                    body,
                    ..Reply::default()
                }),
                now,
            );
        }

        match interpreter.finish() {
            Ok(response) => (DeliveryOutcome::Answered(response), verdict),
            Err(reason) => (
                DeliveryOutcome::Bug(reason.clone()),
                Err(Violation::Other(reason)),
            ),
        }
    }

    /// Checks that a call does not continue with the documents that an update has replaced. One
    /// request may have been on its way.
    fn check_series(&mut self, key: CallId, request: &Request) -> Result<(), Violation> {
        let (number, index) = numbers(request);
        let is_new = !self.tokens.contains_key(&(key, request.target.url.clone()));
        if is_bridged(index) || !is_new || number == 0 {
            return Ok(());
        }

        let call = self.menu_calls.entry(key).or_default();
        call.outdated += u32::from(number / SERIES < call.accepted);
        match call.outdated {
            0 | 1 => Ok(()),
            _ => Err(Violation::LostUpdate(call.accepted)),
        }
    }

    /// Returns the signal that redirects one of the calls in the menu, as the REST API would. `ask`
    /// is the number of its request.
    pub(crate) fn update(&mut self, choice: usize, ask: u64) -> Option<(CallId, String)> {
        let count = self.menu_calls.len().max(1);
        let (key, call) = self.menu_calls.iter_mut().nth(choice % count)?;
        // An update whose outcome is unknown could still overtake a later one.
        if call.sent != call.accepted {
            return None;
        }

        call.sent += 1;
        self.updates.insert(ask, (*key, call.sent));
        let update = Update {
            leg: "caller".to_owned(),
            form: Form(vec![(
                "Url".into(),
                format!("{BASE}/{}", call.sent * SERIES),
            )]),
            interrupts: vec!["caller".to_owned()],
            ..Update::default()
        };
        let signal = json!({"app": APP, "signal_id": ask.to_string(), "body": update.to_signal()});
        Some((*key, signal.to_string()))
    }

    /// Notes that the signal with this number was accepted. Returns whether it is an update.
    pub(crate) fn on_accepted(&mut self, ask: u64) -> bool {
        let Some((key, series)) = self.updates.remove(&ask) else {
            return false;
        };
        let call = self.menu_calls.entry(key).or_default();
        call.accepted = series;
        call.outdated = 0;
        true
    }

    /// Receives a callback. It may repeat the last one.
    pub(super) fn on_callback(&mut self, key: CallId, payload: &[u8]) -> Result<(), String> {
        let Queued { effect, .. } = serde_json::from_slice(payload).expect("a callback");
        let Effect::Callback(request) = effect else {
            return Ok(());
        };
        // The action of a verb that a hang-up has ended has no number.
        let Ok(number) = param(&request, "SequenceNumber").parse() else {
            return Ok(());
        };

        let sid = param(&request, "CallSid");
        let is_last = !param(&request, "CallDuration").is_empty();
        match self
            .callbacks
            .insert((key, sid.to_owned()), (number, is_last))
        {
            Some((before, _)) if before == number || before + 1 == number => Ok(()),
            None if number == 0 => Ok(()),
            before => Err(format!("the callback {number} of {sid} follows {before:?}")),
        }
    }

    /// Returns the legs whose end has not been reported.
    pub(super) fn unfinished(&self) -> impl Iterator<Item = &(CallId, String)> {
        self.callbacks
            .iter()
            .filter(|(_, (_, is_last))| !is_last)
            .map(|(leg, _)| leg)
    }
}
