//! The resource `Calls`.
//!
//! What Twilio names a Call is one leg in callring, so a callring call with two legs appears as two
//! resources. In this file, "call" is the whole call, which has a key, and "leg" is the part that
//! has a `CallSid`. A "resource" is the JSON object that the API returns for a leg.
//!
//! While a call exists, its resources are derived from its TwiML session ([`CallState`]), which is
//! queried from the members. [`CallState::calls`] returns one resource for each leg. After the
//! call's end, the resources are only in the application's storage (the *archive*), if it has one.
//! A leg may end during a request, so fetches and lists consult both sources. An update is sent to
//! the call as a signal, which the call queues and applies later.

use std::collections::BTreeMap;
use std::time::Duration;

use axum::http::StatusCode;
use axum::response::IntoResponse as _;
use callring_apps::remote::task_payloads::RemoteSignal;
use callring_proto::app::{OriginateError, SignalError, SignalRejection};
use callring_proto::io::CallFilter;
use callring_runtime::http::server::HttpError;
use callring_runtime::util::{locked, wall};
use callring_twiml::{
    CallState, EARLY_LEGS_MAX, Update, call_sid, check_update, complete_resource, date, is_sid,
    late_leg_number, leg_name, new_call, parse_date,
};
use callring_webhooks::twiml::archive::{Kind, Listing};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::dates::{self, DateFilter};
use super::pages::Selection;
use super::{AccountRequest, INVALID_PARAMETER, RestResult, TwilioError, none_if_not_found};
use crate::api::call_list::calls_of;
use crate::api::calls::{SIGNAL_BYTES_MAX, check_dial_to, idempotency_key, update_signal};

/// The parameters that filter the list, each with the field that it compares.
const FILTERS: [(&str, &str); 4] = [
    ("To", "to"),
    ("From", "from"),
    ("Status", "status"),
    ("ParentCallSid", "parent_call_sid"),
];
/// The statuses of a leg that has not ended. No stored leg has one of them.
const RUNNING_STATUSES: [&str; 3] = ["queued", "ringing", "in-progress"];
/// The longest assumed time from a leg's creation to its answer: a day of waiting for its trunk,
/// and an hour of ringing. The storage lists legs by their creation, so a filter by `StartTime`
/// must begin its search this much earlier.
const SETUP_MAX_S: u64 = 86_400 + 3_600;
/// The longest assumed time from a leg's creation to its end, for a filter by `EndTime`.
pub(super) const DURATION_MAX_S: u64 = 2 * 86_400;
/// The largest assumed difference between the clocks of two members.
const CLOCK_SKEW_MAX_S: u64 = 60;
/// The number of calls that one request queries singly from the cluster at a time.
const CONCURRENT_QUERIES: usize = 16;
/// The number of calls whose states are fetched from their owners in one query.
const STATES_PER_QUERY: usize = 64;
/// For how long the response to an update waits until the call has applied it.
const UPDATE_TIMEOUT: Duration = Duration::from_millis(500);
/// For how long a hang-up waits for the check of its leg's stream. It is then sent without one.
const STREAM_CHECK_TIMEOUT: Duration = Duration::from_secs(3);
/// The pause between two queries, while a request waits for a call to change.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Twilio's error code for a destination that the account may not call.
const CALL_NOT_PERMITTED: u32 = 21_215;
/// Twilio's error code for a request that does not suit the state of its leg.
pub(super) const INVALID_CALL_STATE: u32 = 21_220;
/// Twilio's error code for a resource that cannot be deleted yet.
pub(super) const NOT_DELETABLE: u32 = 20_009;

/// A call of this application that still exists in the cluster.
pub(super) struct LiveCall {
    /// Its TwiML session, with all of its legs.
    pub(super) state: CallState,
    /// Whether it has applied every update that it has accepted.
    is_up_to_date: bool,
    /// Whether it has a recording that has ended and is not stored yet.
    pub(super) is_uploading: bool,
    /// The names of the legs that have not ended. The session learns of an end a little later.
    legs: Vec<String>,
}

impl LiveCall {
    fn is_in_connect(&self, leg: &str) -> bool {
        self.legs.iter().any(|live| live == leg) && self.state.is_connected_to_bot(leg)
    }

    /// Reads the JSON of a `CallSnapshot`, in which a member reports the call with this key.
    /// Returns `None` if the call has ended, or if the snapshot omits the TwiML session.
    fn from_snapshot(account_sid: &str, key: &str, snapshot: &str) -> Option<Self> {
        let snapshot: Value = serde_json::from_str(snapshot).ok()?;

        // A member still reports a call for a while after its end, but without legs and without
        // state.
        let has_ended = snapshot["legs"] == json!({}) && snapshot["state"] == json!({});
        if has_ended {
            return None;
        }

        // An update is a signal. It may wait in the call's queue, or be the event in progress.
        let is_queue_empty = snapshot["queued"] == 0;
        let is_handling_signal = snapshot["pending"]["event"] == "signal";
        Some(Self {
            state: CallState::new(account_sid, key, snapshot.get("state")?),
            is_up_to_date: is_queue_empty && !is_handling_signal,
            is_uploading: snapshot["uploading"] == true,
            legs: snapshot["legs"].as_object()?.keys().cloned().collect(),
        })
    }
}

/// The leg that a `CallSid` names, from the cluster or from the storage.
pub(super) struct FoundLeg {
    pub(super) resource: Value,
    /// `None` if the leg has ended.
    pub(super) active: Option<ActiveLeg>,
}

impl FoundLeg {
    fn ended(resource: Value) -> Self {
        Self {
            resource,
            active: None,
        }
    }

    /// Returns the key of the call that may contain a running leg which this one has dialled.
    fn key_of_dialled_legs(&self) -> String {
        match &self.active {
            Some(leg) => leg.call.key().to_owned(),
            // A dialled leg outlives its parent if the REST API has redirected it. The digits of a
            // first leg's SID are the key of its call.
            None => sid_digits(self.resource["sid"].as_str().unwrap_or_default()).to_owned(),
        }
    }
}

/// A leg that has not ended, and can therefore receive updates.
pub(super) struct ActiveLeg {
    /// The call that the leg belongs to.
    pub(super) call: CallState,
    /// The leg's name within that call, such as `caller`.
    pub(super) name: String,
}

/// Returns the 32 hexadecimal digits that follow the two letters of a SID.
fn sid_digits(sid: &str) -> &str {
    &sid["CA".len()..]
}

/// Returns the key of the call in which the leg with this number would have this `CallSid`. The
/// first leg has the number 0.
///
/// The digits of an early leg's SID are the call's key XOR the leg's number, so applying
/// [`call_sid`] to them again restores the key.
fn call_key_of(sid: &str, leg_number: u16) -> String {
    sid_digits(&call_sid(sid_digits(sid), leg_number)).to_owned()
}

/// Returns the Unix time in milliseconds.
pub(super) fn now_ms() -> u64 {
    wall().as_millis() as u64
}

fn not_in_progress() -> TwilioError {
    TwilioError::invalid(
        INVALID_CALL_STATE,
        "Call is not in-progress. Cannot redirect.",
    )
}

impl From<OriginateError> for TwilioError {
    fn from(error: OriginateError) -> Self {
        match error {
            // The application has rejected the payload.
            OriginateError::Rejected(reason) => Self::invalid(CALL_NOT_PERMITTED, reason),
            OriginateError::Backlog(_) => {
                HttpError(StatusCode::TOO_MANY_REQUESTS, error.to_string()).into()
            }
            _ => Self::unavailable(error.to_string()),
        }
    }
}

impl AccountRequest<'_> {
    /// Queries the members for the call with this key. Returns `None` if it has ended or belongs to
    /// another application, and fails with 503 if only an unreachable member could have it.
    pub(super) async fn query_call(&self, key: &str) -> Result<Option<LiveCall>, TwilioError> {
        let id = key.parse().map_err(|_| self.not_found())?;

        let skipped = self.unreachable_members();
        let found = match self.api.call_finder.find_record(id, &skipped).await {
            Ok(found) if found.call.app == self.app.config.settings.name => found,
            Ok(_) => return Ok(None),
            Err(unreachable) => {
                self.api.call_finder.check_coverage(&unreachable).await?;
                self.skip_from_now_on(unreachable);
                return Ok(None);
            }
        };
        self.skip_from_now_on(found.unreachable);

        let account_sid = &self.settings().account_sid;
        Ok(LiveCall::from_snapshot(account_sid, key, &found.app_state))
    }

    /// Returns the members that have missed an earlier query of this request.
    fn unreachable_members(&self) -> Vec<String> {
        locked(&self.unreachable).clone()
    }

    /// Keeps the later queries of this request from waiting for these members again.
    fn skip_from_now_on(&self, unreachable: Vec<String>) {
        *locked(&self.unreachable) = unreachable;
    }

    /// Passes each of the calls with these keys that still exists to `visit`.
    async fn visit_calls(
        &self,
        keys: &[String],
        visit: &mut (dyn FnMut(CallState) + Send),
    ) -> Result<(), TwilioError> {
        let app = self.app.config.settings.name;
        let account_sid = &self.settings().account_sid;
        let mut skipped = self.unreachable_members();

        for batch in keys.chunks(STATES_PER_QUERY) {
            let mut states = BTreeMap::new();
            if batch.len() > CONCURRENT_QUERIES {
                let ids = batch.iter().filter_map(|key| key.parse().ok()).collect();
                let finder = &self.api.call_finder;
                states = finder.app_states(app, ids, &mut skipped).await;
            }

            let mut missing = Vec::new();
            for key in batch {
                match key.parse().ok().and_then(|id| states.remove(&id)) {
                    None => missing.push(key.clone()),
                    Some(state) => {
                        if let Some(call) = LiveCall::from_snapshot(account_sid, key, &state) {
                            visit(call.state);
                        }
                    }
                }
            }

            // A single query also finds a call that is changing owners, or whose owner runs 0.1.2.
            let queries =
                stream::iter(missing).map(|key| async move { self.query_call(&key).await });
            let found: Vec<_> = queries.buffered(CONCURRENT_QUERIES).try_collect().await?;
            for call in found.into_iter().flatten() {
                visit(call.state);
            }
        }
        Ok(())
    }

    /// Returns the calls with these keys that still exist.
    pub(super) async fn query_calls(
        &self,
        keys: Vec<String>,
    ) -> Result<Vec<CallState>, TwilioError> {
        let mut calls = Vec::new();
        self.visit_calls(&keys, &mut |call| calls.push(call))
            .await?;
        Ok(calls)
    }

    /// Returns the keys of the application's calls, or of those that are at least `older_s` old.
    pub(super) async fn call_keys(&self, older_s: Option<u64>) -> Result<Vec<String>, TwilioError> {
        let filter = CallFilter {
            older_s,
            ..calls_of(self.app.config.settings.name)
        };
        let found = self.api.call_finder.call_keys(filter).await;
        let (keys, unreachable) = found.map_err(TwilioError::unavailable)?;
        self.api.call_finder.check_coverage(&unreachable).await?;

        self.skip_from_now_on(unreachable);
        Ok(Vec::from_iter(keys))
    }

    /// Returns the call that has the leg with this `CallSid`, and the leg's number.
    pub(super) async fn call_with_leg(
        &self,
        sid: &str,
    ) -> Result<Option<(LiveCall, u16)>, TwilioError> {
        if !is_sid(sid, "CA") {
            return Ok(None);
        }

        // The SID of a late leg has its number, but only a part of its call's key.
        if let Some(number) = late_leg_number(sid) {
            let keys = self.call_keys(None).await?;
            if let Some(key) = keys.iter().find(|key| call_sid(key, number) == sid) {
                return Ok(self.query_call(key).await?.map(|call| (call, number)));
            }
        }

        // Any other SID does not reveal the number, so the key for each is queried, lowest first.
        for number in 0..=EARLY_LEGS_MAX {
            if let Some(call) = self.query_call(&call_key_of(sid, number)).await? {
                return Ok(Some((call, number)));
            }
        }
        Ok(None)
    }

    /// Finds a leg in the cluster.
    pub(super) async fn find_leg_in_cluster(
        &self,
        sid: &str,
    ) -> Result<Option<FoundLeg>, TwilioError> {
        let Some((LiveCall { state, .. }, number)) = self.call_with_leg(sid).await? else {
            return Ok(None);
        };

        // A call has no leg until the interpreter has handled its first event. Until then, a
        // placeholder is returned for the first leg.
        let resources = state.calls();
        let needs_placeholder = resources.is_empty() && number == 0;
        let resource = match needs_placeholder {
            true => Some(self.ringing_placeholder(sid)),
            false => resources.into_iter().find(|leg| leg["sid"] == sid),
        };
        let Some(resource) = resource else {
            return Ok(None);
        };

        let has_ended = !resource["end_time"].is_null();
        if has_ended {
            return Ok(Some(FoundLeg::ended(resource)));
        }

        Ok(Some(FoundLeg {
            resource,
            active: Some(ActiveLeg {
                call: state,
                name: leg_name(number),
            }),
        }))
    }

    /// Returns the resource of an inbound leg of which only the SID is known.
    fn ringing_placeholder(&self, sid: &str) -> Value {
        let fields = json!({
            "sid": sid,
            "status": "ringing",
            "direction": "inbound",
            "date_created": date(now_ms()),
        });
        complete_resource(&self.settings().account_sid, fields)
    }

    /// Finds a leg in the cluster or in the storage. The two lookups race, so that a slow source
    /// does not delay a leg that the other one has.
    pub(super) async fn find_leg(&self, sid: &str) -> Result<FoundLeg, TwilioError> {
        let Some(archive) = self.archive_for(sid, "CA") else {
            return self
                .find_leg_in_cluster(sid)
                .await?
                .ok_or_else(|| self.not_found());
        };

        let in_cluster = tokio::select! {
            in_cluster = Box::pin(self.find_leg_in_cluster(sid)) => in_cluster,
            Ok(Some(resource)) = async {
                // Most requests concern a call in progress, and need no storage.
                sleep(POLL_INTERVAL).await;
                archive.resource(sid).await
            } => return Ok(FoundLeg::ended(resource)),
        };

        if let Ok(Some(found)) = in_cluster {
            return Ok(found);
        }

        // The leg may have ended and been stored during the query. An error of the cluster counts
        // only if the storage lacks the leg too.
        match archive.resource(sid).await? {
            Some(resource) => Ok(FoundLeg::ended(resource)),
            None => in_cluster?.ok_or_else(|| self.not_found()),
        }
    }

    /// Originates a call with this JSON payload for the application, and returns its state.
    pub(super) async fn originate(&self, mut payload: Value) -> Result<CallState, TwilioError> {
        check_dial_to(self.api, self.app)?;
        let app = self.app.config.settings.name;
        let id = idempotency_key(self.headers)?;

        let originated = self
            .api
            .node
            .originate_once(app, &id, payload.to_string())
            .await;
        let (key, is_new) = originated?;
        let key = key.to_string();

        let initial = CallState::new(&self.settings().account_sid, &key, &payload["state"].take());
        if is_new {
            return Ok(initial);
        }

        // An earlier request with this `Idempotency-Key` has started the call, which may have
        // advanced.
        let current = self.query_call(&key).await?;
        Ok(current.map_or(initial, |call| call.state))
    }

    pub(super) async fn create_call(&self) -> RestResult {
        let payload = new_call(self.settings(), &self.form, now_ms())?;
        let state = self.originate(payload).await?;

        let first_leg_sid = call_sid(state.key(), 0);
        let resource = state
            .calls()
            .into_iter()
            .find(|leg| leg["sid"] == first_leg_sid);
        Ok(self.respond_created(resource.unwrap_or_default()))
    }

    pub(super) async fn list_calls(&self) -> RestResult {
        dates::reject_others(&self.form, &["StartTime", "EndTime"])?;
        let start = DateFilter::read(&self.form, "StartTime")?;
        let end = DateFilter::read(&self.form, "EndTime")?;

        let mut filter = self.filter_by(&FILTERS);
        start.apply("start_time", &mut filter);
        end.apply("end_time", &mut filter);
        let mut selection = Selection {
            earliest: (start.earliest().saturating_sub(SETUP_MAX_S))
                .max(end.earliest().saturating_sub(DURATION_MAX_S)),
            latest: start.latest().min(end.latest()),
            filter,
        };

        let page = self.page()?;
        let keys = match self.form.get("ParentCallSid") {
            None => {
                // A call that has begun after the page's start has no leg on the page.
                let age_s = wall().as_secs().checked_sub(page.start(&selection).time());
                let older_s = age_s.and_then(|age_s| age_s.checked_sub(CLOCK_SKEW_MAX_S));
                self.call_keys(older_s).await?
            }
            Some(parent) => {
                let Some(parent) = none_if_not_found(self.find_leg(parent).await)? else {
                    return self.respond_page("calls", Vec::new()).await;
                };
                narrow_to_lifetime(&mut selection, &parent.resource);
                vec![parent.key_of_dialled_legs()]
            }
        };

        let mut running = BTreeMap::new();
        let mut offer_legs = |call: CallState| {
            for leg in call.calls() {
                if selection.filter.allows(&leg) {
                    page.offer(&mut running, leg);
                }
            }
        };
        self.visit_calls(&keys, &mut offer_legs).await?;

        let stored = match self.form.get("Status") {
            Some(status) if RUNNING_STATUSES.contains(&status) => Listing::default(),
            _ => self.list_stored(Kind::Call, &selection).await?,
        };
        let running = running.into_values().collect();
        self.respond_merged("calls", running, stored).await
    }

    /// Sends an update to the call with this key. Returns whether its leg still exists.
    pub(super) async fn send_update(
        &self,
        key: &str,
        update: &Update,
    ) -> Result<bool, TwilioError> {
        let mut update = update.clone();
        let body = update_signal(self.api, update.clone());
        if body.to_string().len() > SIGNAL_BYTES_MAX {
            let reason = "the parameters exceed 4 KiB; use Url in place of Twiml";
            return Err(TwilioError::invalid(INVALID_PARAMETER, reason));
        }

        let mut signal = RemoteSignal {
            app: self.app.config.settings.name.to_owned(),
            signal_id: idempotency_key(self.headers)?,
            body,
        };

        let key = key.parse().map_err(|_| self.not_found())?;
        let deadline = Instant::now() + STREAM_CHECK_TIMEOUT;
        loop {
            match self.api.node.signal(key, json!(signal).to_string()).await {
                Ok(()) => return Ok(true),
                // The call is asking the host of the leg's stream.
                Err(SignalError::Refused(SignalRejection::Full)) if update.is_guarded => {
                    sleep(POLL_INTERVAL).await;
                    update.is_guarded = Instant::now() < deadline;
                    signal.body = update_signal(self.api, update.clone());
                }
                Err(
                    SignalError::NoCall
                    | SignalError::Ended
                    | SignalError::Refused(SignalRejection::Forbidden),
                ) => return Ok(false),
                Err(error) => return Err(TwilioError::unavailable(error.to_string())),
            }
        }
    }

    /// Waits until a call has applied its queued updates, so that the client's next request finds
    /// their effect, and returns its state. Returns `None` if the call has ended, if the query
    /// fails, or after [`UPDATE_TIMEOUT`], for example because the call waits for a webhook.
    pub(super) async fn await_updates(&self, key: &str) -> Option<CallState> {
        let deadline = Instant::now() + UPDATE_TIMEOUT;
        while Instant::now() < deadline {
            let call = self.query_call(key).await.ok()??;
            if call.is_up_to_date {
                return Some(call.state);
            }
            sleep(POLL_INTERVAL).await;
        }
        None
    }

    /// Sends this request's form to a leg as an update. Returns whether the leg still exists.
    pub(super) async fn update_leg(
        &self,
        state: &CallState,
        leg: &str,
        is_answered: bool,
    ) -> Result<bool, TwilioError> {
        check_update(&self.form)?;

        let mut update = Update {
            leg: leg.to_owned(),
            form: self.form.clone(),
            ..Update::default()
        };
        // If the update ends the leg's current TwiML verb, it also aborts the pending webhook
        // requests of this leg and of the legs that its `Dial` has called.
        if self.form.interrupts(is_answered) {
            update.interrupts = state.callees(leg);
            update.interrupts.push(leg.to_owned());
        }
        update.is_guarded =
            self.form.get("Status") == Some("completed") && state.is_connected_to_bot(leg);

        let is_accepted = self.send_update(state.key(), &update).await?;
        if !is_accepted && update.is_guarded {
            let call = self.query_call(state.key()).await?;
            if call.is_some_and(|call| call.is_in_connect(leg)) {
                let reason = "The call's stream has just lost its node, and is resumed on a new \
                              connection. To end the call all the same, repeat this in 5 seconds.";
                return Err(TwilioError::invalid(INVALID_CALL_STATE, reason));
            }
        }
        Ok(is_accepted)
    }

    /// Deletes a leg that has ended. Its recordings stay.
    pub(super) async fn delete_call(&self, sid: &str) -> RestResult {
        if let Some(archive) = self.archive_for(sid, "CA")
            && let Some(stored) = archive.resource(sid).await?
        {
            archive.delete(&stored).await?;
            return Ok(StatusCode::NO_CONTENT.into_response());
        }

        // A leg that exists nowhere gets 404 instead.
        self.find_leg(sid).await?;
        let reason = "a call can be deleted only once it has ended and is stored";
        Err(TwilioError::invalid(NOT_DELETABLE, reason))
    }

    /// Redirects or ends a leg.
    pub(super) async fn update_call(&self, sid: &str) -> RestResult {
        let FoundLeg {
            mut resource,
            active,
        } = self.find_leg(sid).await?;
        let is_answered = resource["status"] == "in-progress";
        let requests_end = self
            .form
            .choice("Status", &["completed", "canceled"])?
            .is_some();

        let is_accepted = match &active {
            Some(leg) => self.update_leg(&leg.call, &leg.name, is_answered).await?,
            None => false,
        };

        // A request to end a leg succeeds even if the leg has already ended. Any other update
        // fails.
        if !requests_end && !is_accepted {
            return Err(not_in_progress());
        }

        // The resource was read before the update, so it does not show the end yet.
        if requests_end && active.is_some() && self.form.interrupts(is_answered) {
            resource["status"] = json!(if is_answered { "completed" } else { "canceled" });
        }
        Ok(self.respond(resource))
    }
}

/// Limits a selection to the legs that were created between the creation and the end of `parent`,
/// because it can dial only during that time.
fn narrow_to_lifetime(selection: &mut Selection, parent: &Value) {
    let time = |field| parent[field].as_str().and_then(parse_date);
    selection.earliest = selection.earliest.max(time("date_created").unwrap_or(0));
    selection.latest = selection.latest.min(time("end_time").unwrap_or(u64::MAX));
}

#[cfg(test)]
mod tests {
    use axum::http::header::RETRY_AFTER;

    use super::*;

    #[test]
    fn full_backlog_is_20429_with_retry_after() {
        let error = TwilioError::from(OriginateError::Backlog("carrier".into()));
        assert_eq!(error.code, 20_429);

        let response = error.into_response();
        assert_eq!(response.status(), StatusCode::TOO_MANY_REQUESTS);
        assert_eq!(response.headers()[RETRY_AFTER], "1");
    }
}
