//! Requests a leg's documents, and continues after their failures.

use serde_json::json;

use crate::document::{Document, Element, parse};
use crate::interpreter::Interpreter;
use crate::session::{Activity, Fetch, Program};
use crate::sid::digest;
use crate::webhook::{Effect, Params, Reply, Request, Target, params};

/// The maximum number of HTTP redirects of one request.
const REDIRECTS_MAX: u8 = 10;
/// The maximum number of documents in a row that take no time.
const REQUESTS_MAX: u8 = 30;
/// Verbs that fail take no time either. After a burst, a leg requests one document in this many ms.
const REQUEST_INTERVAL: u64 = 1_000;
const BURST: u64 = 10 * REQUEST_INTERVAL;
/// Twilio's error codes.
const RETRIEVAL_FAILED: u16 = 11_200;
const TOO_MANY_REDIRECTS: u16 = 11_215;
const PARSE_FAILED: u16 = 12_100;
const INVALID_VERB: u16 = 12_200;

/// What follows a verb that has no `action`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum WithoutAction {
    NextVerb,
    /// The verb's own document is requested again, if it has a URL.
    RepeatDocument,
}

/// Reads a successful response: TwiML, audio that is played, or plain text that is spoken.
pub(crate) fn verbs_of(target: &Target, reply: &Reply) -> Result<Document, String> {
    let text = String::from_utf8_lossy(&reply.body);
    let text = text.trim_start_matches('\u{feff}').trim();

    let mut document = Document::default();
    if reply.has_type("audio/") {
        document.verbs.push(Element::new("Play", &target.url));
    } else if text.is_empty() {
        document.warnings.push("the response is empty".to_owned());
    } else if reply.has_type("text/plain") && !text.starts_with('<') {
        let escaped = quick_xml::escape::escape(text);
        return parse(format!("<Response><Say>{escaped}</Say></Response>").as_bytes());
    } else {
        return parse(&reply.body);
    }
    Ok(document)
}

impl Interpreter<'_> {
    /// Returns the request whose result [`Self::on_reply`] needs, if there is one, and its
    /// idempotency token. Two sides of a partition that continue from the same verb compute the
    /// same token.
    #[must_use]
    pub fn request(&self) -> Option<(Request, String)> {
        let (leg, fetch) = self.fetching.as_ref()?;
        let number = self.session.legs.get(leg)?.fetches;
        let url_digest = digest(&fetch.target.url);
        let token = format!("{}-{number}-{url_digest:016x}", self.sid(leg));

        let request = self.request_of(leg, &fetch.target, fetch.params.clone());
        Some((request, token))
    }

    /// Requests the leg's next document. Nothing that this event has done waits for the response.
    pub(crate) fn fetch(&mut self, name: &str, mut fetch: Fetch) {
        if !self.is_present(name) {
            self.leg(name).activity = Activity::Ending;
            // The end of a verb is reported also after the hang-up.
            if !fetch.params.is_empty() {
                fetch.params.extend(params([("CallStatus", "completed")]));
                let request = self.request_of(name, &fetch.target, fetch.params);
                self.effect(Effect::Callback(request));
            }
            return;
        }

        let delay = self.delay(name, &fetch);
        if delay == 0 && self.is_idle() && !self.is_interrupted(name) {
            self.fetching = Some((name.to_owned(), fetch));
            self.has_fetched = true;
        } else {
            self.leg(name).activity = Activity::Fetch(fetch);
            self.command(json!({"timer": {name: delay as f64 / 1e3}}));
        }
    }

    /// Returns for how many ms a request must wait. A caller's digits never do, and redirects have
    /// limits of their own.
    fn delay(&mut self, name: &str, fetch: &Fetch) -> u64 {
        let now = self.now;
        let leg = self.leg(name);
        // The clock of a previous owner may have been ahead.
        leg.paced_until = leg.paced_until.min(now + BURST + REQUEST_INTERVAL);

        let has_digits = fetch
            .params
            .iter()
            .any(|(name, value)| name == "Digits" && !value.is_empty());
        if has_digits || leg.requests > 0 {
            0
        } else {
            leg.paced_until.saturating_sub(now + BURST)
        }
    }

    /// Requests the `action` of a verb that has ended, with these parameters.
    pub(crate) fn finish_verb(
        &mut self,
        name: &str,
        verb: &Element,
        params: Params,
        without_action: WithoutAction,
    ) {
        let action = match self.action(name, verb) {
            Ok(action) => action,
            Err(reason) => return self.fail_verb(name, verb, &reason),
        };

        let document_url = &self.leg(name).program.url;
        let repeats = without_action == WithoutAction::RepeatDocument && !document_url.is_empty();
        let target = match action {
            Some(action) => action,
            None if repeats => Target {
                url: document_url.clone(),
                is_get: verb.get("method") == Some("GET"),
            },
            // The events of what the verb has stopped come first.
            None if !self.is_idle() => return self.defer(name, Activity::Next),
            None => return self.run(name),
        };

        self.fetch(
            name,
            Fetch {
                params,
                ..Fetch::of(target)
            },
        );
    }

    /// Handles the result of [`Self::request`]. An error is the reason why there is no response.
    pub fn on_reply(&mut self, reply: Result<Reply, String>, now: u64) {
        self.now = now;
        let Some((name, mut fetch)) = self.fetching.take() else {
            return;
        };

        self.leg(&name).fetches += 1;
        let name = &*name;
        let shown = fetch.target.shown();
        let reply = match reply {
            Ok(reply) => reply,
            Err(reason) => return self.fail(name, &fetch, RETRIEVAL_FAILED, &reason),
        };

        let method = fetch.target.method();
        let status = reply.status;
        self.note(name, &format!("{method} {shown} returned {status}"));
        for cookie in &reply.cookies {
            if !self.session.cookies.set(&fetch.target.url, cookie, now) {
                self.warn(format!(
                    "{shown}: the call's cookies exceed 6 KiB, so the oldest are dropped"
                ));
            }
        }

        let (code, reason) = match reply.redirect(&fetch.target) {
            None if (200..300).contains(&status) => return self.load(name, &fetch, &reply),
            None => (RETRIEVAL_FAILED, format!("the status is {status}")),
            Some(_) if fetch.redirects == REDIRECTS_MAX => {
                (TOO_MANY_REDIRECTS, "more than 10 HTTP redirects".to_owned())
            }
            Some(Ok(target)) => {
                fetch.target = target;
                fetch.redirects += 1;
                return self.fetch(name, fetch);
            }
            Some(Err(reason)) => (RETRIEVAL_FAILED, reason),
        };
        self.fail(name, &fetch, code, &reason);
    }

    /// Runs a successful response.
    fn load(&mut self, name: &str, fetch: &Fetch, reply: &Reply) {
        let now = self.now;
        let leg = self.leg(name);
        if leg.requests == 0 {
            leg.paced_until = leg.paced_until.max(now) + REQUEST_INTERVAL;
        }
        leg.requests += 1;
        if leg.requests > REQUESTS_MAX {
            let reason = "30 documents in a row have only redirected";
            return self.fail(name, fetch, TOO_MANY_REDIRECTS, reason);
        }

        let mut document = match verbs_of(&fetch.target, reply) {
            Ok(document) => document,
            Err(reason) => return self.fail(name, fetch, PARSE_FAILED, &reason),
        };
        let is_music = leg.room.as_ref().is_some_and(|room| !room.is_announcing);
        if is_music && reply.has_type("audio/") {
            (document.verbs[0].attributes).insert("loop".into(), "0".into());
        }
        leg.program = Program {
            url: fetch.target.url.clone(),
            verbs: document.verbs.into(),
        };

        let shown = fetch.target.shown();
        for warning in document.warnings {
            self.warn(format!("{shown}: {warning}"));
        }
        self.run(name);
    }

    /// Continues after a verb that cannot be run, and without which the document makes no sense.
    pub(crate) fn fail_verb(&mut self, name: &str, verb: &Element, reason: &str) {
        let target = Target {
            url: self.leg(name).program.url.clone(),
            is_get: false,
        };
        self.fail(name, &Fetch::of(target), INVALID_VERB, &verb.fault(reason));
    }

    /// Continues after the failure of a request or of its document.
    fn fail(&mut self, name: &str, fetch: &Fetch, code: u16, reason: &str) {
        let reason = match fetch.target.shown() {
            shown if shown.is_empty() => format!("Twiml: {reason}"),
            shown => format!("{shown}: {reason}"),
        };
        let has_other_legs = (self.event["legs"].as_object()).is_some_and(|legs| legs.len() > 1);

        let leg = self.leg(name);
        leg.program.verbs.clear();
        leg.requests = 0;

        // A verb of the fallback document must not request that document again.
        let fallback = leg.fallback.clone();
        let fallback =
            fallback.filter(|target| !fetch.is_fallback && target.url != fetch.target.url);
        if leg.room.is_some() {
            self.on_room_document_ended(name);
        } else if let Some(target) = fallback {
            let mut more = fetch.params.clone();
            more.extend(params([
                ("ErrorCode", &code.to_string()),
                ("ErrorUrl", &fetch.target.split_login().0),
            ]));
            let fetch = Fetch {
                params: more,
                is_fallback: true,
                ..Fetch::of(target)
            };
            self.fetch(name, fetch);
        } else if has_other_legs {
            self.hang_up(name);
        } else {
            return self.defer(name, Activity::Failed(reason));
        }

        self.warn(reason);
    }
}
