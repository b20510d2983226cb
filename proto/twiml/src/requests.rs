//! Requests a leg's documents from the application, and handles their failures.
//!
//! An event sends at most one request, and only if it has produced no other output. Any other
//! request is deferred to a timer event.
//!
//! Three limits stop an application that loops:
//! - One request follows at most [`HTTP_REDIRECTS_MAX`] HTTP redirects.
//! - An *instant* document requests the next without waiting for anything, for example by a lone
//!   `Redirect`. After [`INSTANT_DOCUMENTS_MAX`] of them in a row, the request fails.
//! - A verb that should take time resets the count of instant documents, even if the verb then
//!   fails at once. The first request after each verb that should take time is therefore *paced*:
//!   it is limited to one a second, after a burst of ten.

use serde_json::json;

use crate::document::{Document, Element, parse};
use crate::interpreter::Interpreter;
use crate::session::{Activity, Fetch, Leg, Program};
use crate::sid::digest;
use crate::webhook::{Effect, Params, Reply, Request, Target, params};

/// The maximum number of HTTP redirects of one request.
const HTTP_REDIRECTS_MAX: u8 = 10;
/// The maximum number of documents that a leg loads without a verb that takes time between them.
const INSTANT_DOCUMENTS_MAX: u8 = 30;
/// The steady interval between a leg's paced requests.
const REQUEST_INTERVAL_MS: u64 = 1_000;
/// How far a leg may run ahead of the steady rate, which allows a burst of ten requests.
const BURST_ALLOWANCE_MS: u64 = 10 * REQUEST_INTERVAL_MS;

/// Twilio's error codes, which the fallback URL gets as `ErrorCode`.
#[derive(Clone, Copy)]
enum ErrorCode {
    RetrievalFailed = 11_200,
    TooManyRedirects = 11_215,
    ParseFailed = 12_100,
    InvalidVerb = 12_200,
}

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

/// The rate limit of a leg's requests. It is a leaky bucket: each paced request moves
/// `paced_until` one interval ahead, and a request waits while that is too far in the future.
impl Leg {
    /// Bounds `paced_until`. It may have been set by a node that owned the call before a failover,
    /// and whose clock was ahead.
    fn clamp_pacing(&mut self, now: u64) {
        let latest = now + BURST_ALLOWANCE_MS + REQUEST_INTERVAL_MS;
        self.paced_until = self.paced_until.min(latest);
    }

    /// Returns for how many ms this request must wait.
    fn request_delay_ms(&self, fetch: &Fetch, now: u64) -> u64 {
        // A request with a caller's digits is never delayed. Neither is one from an instant
        // document, because `INSTANT_DOCUMENTS_MAX` limits those.
        let has_digits = fetch
            .params
            .iter()
            .any(|(name, value)| name == "Digits" && !value.is_empty());
        if has_digits || self.instant_documents > 0 {
            return 0;
        }

        self.paced_until.saturating_sub(now + BURST_ALLOWANCE_MS)
    }

    /// Counts a received document towards the rate limit and the limit on instant documents.
    fn count_document(&mut self, now: u64) {
        if self.instant_documents == 0 {
            self.paced_until = self.paced_until.max(now) + REQUEST_INTERVAL_MS;
        }
        self.instant_documents += 1;
    }
}

impl Interpreter<'_> {
    /// Returns the request whose result [`Self::on_reply`] needs, if there is one, and its
    /// idempotency token. If both sides of a network partition continue the call from the same
    /// verb, they compute the same token, so the application can detect the duplicate.
    #[must_use]
    pub fn request(&self) -> Option<(Request, String)> {
        let (leg, fetch) = self.request_to_send.as_ref()?;
        let number = self.session.legs.get(leg)?.token_number;
        let url_digest = digest(&fetch.target.url);
        let token = format!("{}-{number}-{url_digest:016x}", self.sid(leg));

        let mut extra_params = fetch.params.clone();
        if let Some(enqueued) = &self.session.legs[leg].queue {
            extra_params.extend(enqueued.side_params(&self.settings.account_sid, self.now));
        }
        let request = self.request_of(leg, &fetch.target, extra_params);
        Some((request, token))
    }

    /// Requests the leg's next document: now if possible, and otherwise from the leg's timer.
    pub(crate) fn fetch(&mut self, leg_name: &str, mut fetch: Fetch) {
        if !self.has_dialog(leg_name) {
            self.leg(leg_name).activity = Activity::Ending;
            // A request with parameters reports the end of a verb, which the application gets even
            // after the hang-up. It becomes a callback, because no document can run any more.
            if !fetch.params.is_empty() {
                fetch.params.extend(params([("CallStatus", "completed")]));
                let request = self.request_of(leg_name, &fetch.target, fetch.params);
                self.queue_effect(Effect::Callback(request));
            }
            return;
        }

        let now = self.now;
        let leg = self.leg(leg_name);
        leg.clamp_pacing(now);
        let delay_ms = leg.request_delay_ms(&fetch, now);

        if delay_ms == 0 && self.has_no_output() && !self.has_interrupting_update(leg_name) {
            self.request_to_send = Some((leg_name.to_owned(), fetch));
            self.has_started_request = true;
        } else {
            self.leg(leg_name).activity = Activity::Fetch(fetch);
            self.command(json!({"timer": {leg_name: delay_ms as f64 / 1e3}}));
        }
    }

    /// Requests the `action` of a verb that has ended, with these parameters. If the verb has no
    /// `action`, `without_action` determines how the leg continues.
    pub(crate) fn finish_verb(
        &mut self,
        leg_name: &str,
        verb: &Element,
        params: Params,
        without_action: WithoutAction,
    ) {
        let action = match self.resolve_action(leg_name, verb) {
            Ok(action) => action,
            Err(reason) => return self.fail_verb(leg_name, verb, &reason),
        };

        let document_url = &self.leg(leg_name).program.url;
        let repeats = without_action == WithoutAction::RepeatDocument && !document_url.is_empty();
        let target = match action {
            Some(action) => action,
            None if repeats => Target {
                url: document_url.clone(),
                is_get: verb.get("method") == Some("GET"),
            },
            // This event has already produced output, such as commands that stop what the verb has
            // started. The next verb is deferred, so that it does not receive the events that those
            // commands cause.
            None if !self.has_no_output() => return self.defer(leg_name, Activity::Next),
            None => return self.run_next_verb(leg_name),
        };

        self.fetch(
            leg_name,
            Fetch {
                params,
                ..Fetch::of(target)
            },
        );
    }

    /// Handles the result of [`Self::request`]. An error is the reason why there is no response.
    pub fn on_reply(&mut self, reply: Result<Reply, String>, now: u64) {
        self.now = now;
        let Some((leg_name, fetch)) = self.request_to_send.take() else {
            return;
        };

        self.leg(&leg_name).token_number += 1;
        let leg_name = &*leg_name;
        let shown_url = fetch.target.shown();
        let reply = match reply {
            Ok(reply) => reply,
            Err(reason) => return self.fail(leg_name, &fetch, ErrorCode::RetrievalFailed, &reason),
        };

        let method = fetch.target.method();
        let status = reply.status;
        self.add_note(leg_name, &format!("{method} {shown_url} returned {status}"));
        for cookie in &reply.cookies {
            if !self.session.cookies.set(&fetch.target.url, cookie, now) {
                self.warn(format!(
                    "{shown_url}: the call's cookies exceed 6 KiB, so the oldest are dropped"
                ));
            }
        }

        match reply.redirect(&fetch.target) {
            Some(location) => self.follow_redirect(leg_name, fetch, location),
            None if (200..300).contains(&status) => self.run_document(leg_name, &fetch, &reply),
            None => {
                let reason = format!("the status is {status}");
                self.fail(leg_name, &fetch, ErrorCode::RetrievalFailed, &reason);
            }
        }
    }

    /// Repeats a request at the `location` of an HTTP redirect, or fails it if that is invalid.
    fn follow_redirect(
        &mut self,
        leg_name: &str,
        mut fetch: Fetch,
        location: Result<Target, String>,
    ) {
        if fetch.redirects == HTTP_REDIRECTS_MAX {
            let reason = "more than 10 HTTP redirects";
            return self.fail(leg_name, &fetch, ErrorCode::TooManyRedirects, reason);
        }

        match location {
            Ok(target) => {
                fetch.target = target;
                fetch.redirects += 1;
                self.fetch(leg_name, fetch);
            }
            Err(reason) => self.fail(leg_name, &fetch, ErrorCode::RetrievalFailed, &reason),
        }
    }

    /// Parses a 2xx response into the leg's new document, and starts its first verb.
    fn run_document(&mut self, leg_name: &str, fetch: &Fetch, reply: &Reply) {
        let now = self.now;
        let leg = self.leg(leg_name);
        leg.count_document(now);
        if leg.instant_documents > INSTANT_DOCUMENTS_MAX {
            let reason = "30 documents in a row have only redirected";
            return self.fail(leg_name, fetch, ErrorCode::TooManyRedirects, reason);
        }

        let mut document = match verbs_of(&fetch.target, reply) {
            Ok(document) => document,
            Err(reason) => return self.fail(leg_name, fetch, ErrorCode::ParseFailed, &reason),
        };

        // An audio response to `waitUrl` or `HoldUrl` is music, so its one `Play` verb loops.
        let is_music = leg.room.as_ref().is_some_and(|room| !room.is_announcing);
        if is_music && reply.has_type("audio/") {
            let play = &mut document.verbs[0];
            play.attributes.insert("loop".into(), "0".into());
        }

        leg.program = Program {
            url: fetch.target.url.clone(),
            verbs: document.verbs.into(),
        };

        let shown_url = fetch.target.shown();
        for warning in document.warnings {
            self.warn(format!("{shown_url}: {warning}"));
        }
        self.run_next_verb(leg_name);
    }

    /// Fails the leg's whole document because one of its verbs cannot run.
    pub(crate) fn fail_verb(&mut self, leg_name: &str, verb: &Element, reason: &str) {
        let target = Target {
            url: self.leg(leg_name).program.url.clone(),
            is_get: false,
        };
        self.fail(
            leg_name,
            &Fetch::of(target),
            ErrorCode::InvalidVerb,
            &verb.diagnostic(reason),
        );
    }

    /// Handles the failure of a request or of its document. A conference participant stays in its
    /// room, and an `Enqueue` handles the failure itself. Any other leg continues with its fallback
    /// URL if possible. Otherwise the leg is hung up or, if it is the call's only leg, the
    /// `fallback` commands from the settings run.
    fn fail(&mut self, leg_name: &str, fetch: &Fetch, code: ErrorCode, reason: &str) {
        let reason = match fetch.target.shown() {
            // A document without a URL was passed to the REST API in the parameter `Twiml`.
            shown_url if shown_url.is_empty() => format!("Twiml: {reason}"),
            shown_url => format!("{shown_url}: {reason}"),
        };
        let has_other_legs = (self.event["legs"].as_object()).is_some_and(|legs| legs.len() > 1);

        let leg = self.leg(leg_name);
        leg.program.verbs.clear();
        leg.reset_loop_detection();

        // A verb of the fallback document must not request that document again.
        let fallback_url = leg.fallback.clone();
        let fallback_url =
            fallback_url.filter(|target| !fetch.is_fallback && target.url != fetch.target.url);

        if leg.room.is_some() {
            // Only the document of `waitUrl`, `HoldUrl` or `AnnounceUrl` has failed, so the
            // participant stays in its conference.
            self.on_side_document_ended(leg_name);
        } else if leg.queue.is_some() {
            self.on_queue_document_failed(leg_name);
        } else if let Some(target) = fallback_url {
            // The fallback URL gets the failed request's parameters and supplies a new document.
            let mut extra_params = fetch.params.clone();
            extra_params.extend(params([
                ("ErrorCode", &(code as u16).to_string()),
                ("ErrorUrl", &fetch.target.split_login().0),
            ]));
            let fetch = Fetch {
                params: extra_params,
                is_fallback: true,
                ..Fetch::of(target)
            };
            self.fetch(leg_name, fetch);
        } else if has_other_legs {
            // The `fallback` commands would apply to the whole call, so only this leg ends.
            self.hang_up(leg_name);
        } else {
            // The application's `fallback` commands run, and the reason becomes the event's error.
            return self.defer(leg_name, Activity::Failed(reason));
        }

        self.warn(reason);
    }
}
