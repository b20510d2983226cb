//! A TwiML application behind the product's interpreter. It checks that no document is requested
//! with two tokens, and that each leg's callbacks arrive in order and end with the last.

use std::collections::BTreeMap;

use callring_apps::remote::task_payloads::DeliveryOutcome;
use callring_proto::base::ids::CallId;
use callring_twiml::{Effect, Interpreter, Queued, Reply, Request, Settings, Target};
use serde_json::Value;

use crate::media::is_bridged;
use crate::ua::{Host, index_of};

const BASE: &str = "http://app.example";

#[derive(Debug, Default)]
pub(super) struct TwimlServer {
    /// By call and URL. Each URL has the number of its document.
    tokens: BTreeMap<(CallId, String), String>,
    /// By call and `CallSid`: the last `SequenceNumber`, and whether that was the leg's end.
    callbacks: BTreeMap<(CallId, String), (u32, bool)>,
}

fn param<'a>(request: &'a Request, wanted: &str) -> &'a str {
    let found = request.params.iter().find(|(name, _)| name == wanted);
    found.map_or("", |(_, value)| value)
}

/// Plays a menu in a loop, or dials the callee until it answers or is busy. The call ends with the
/// callee's leg, as the endpoint checker expects.
fn document(request: &Request) -> String {
    let number: u32 = request
        .target
        .url
        .rsplit('/')
        .next()
        .and_then(|one| one.parse().ok())
        .expect("a number");
    let phone = param(request, "From")
        .rsplit('@')
        .next()
        .unwrap_or_default();
    let (call, next) = (
        index_of(phone.parse().expect("a phone's URI has its address")),
        number + 1,
    );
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
    /// Responds to an event at `now` ms. An error describes a violation.
    pub(super) fn respond(
        &mut self,
        key: CallId,
        event: &Value,
        now: u64,
    ) -> (DeliveryOutcome, Result<(), String>) {
        let target = |path| Target {
            url: format!("{BASE}/{path}"),
            is_get: false,
        };
        let settings = Settings {
            voice: target("0"),
            status: Some(target("leg")),
            ..Settings::default()
        };
        let (mut interpreter, mut verdict) =
            (Interpreter::new(&settings, &|_| 0, event, now), Ok(()));
        if let Some((request, token)) = interpreter.request() {
            if *self
                .tokens
                .entry((key, request.target.url.clone()))
                .or_insert(token.clone())
                != token
            {
                verdict = Err(format!(
                    "{} is requested with a second token",
                    request.target.url
                ));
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
            Err(reason) => (DeliveryOutcome::Bug(reason.clone()), Err(reason)),
        }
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
        let (sid, is_last) = (
            param(&request, "CallSid"),
            !param(&request, "CallDuration").is_empty(),
        );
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
