//! The resource `Calls`. Each leg of a call is one.

use std::time::Duration;

use axum::http::StatusCode;
use axum::response::IntoResponse as _;
use callring_apps::remote::task_payloads::RemoteSignal;
use callring_proto::app::{OriginateError, SignalError, SignalRejection};
use callring_twiml::{
    CallState, LEGS_MAX, Update, call_sid, check_update, complete_resource, date, is_sid, leg_name,
    new_call, parse_date,
};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::dates::{self, DateFilter};
use super::pages::Selection;
use super::{Account, Failure, INVALID_PARAMETER, Outcome, optional};
use crate::api::call_list::calls_of;
use crate::api::calls::{SIGNAL_BYTES_MAX, check_dial_to, idempotency_key};
use crate::remote::twiml::archive::{Kind, Listing};
use crate::util::{locked, wall};

/// The parameters that filter the list, each with the field that it compares.
const FILTERS: [(&str, &str); 4] = [
    ("To", "to"),
    ("From", "from"),
    ("Status", "status"),
    ("ParentCallSid", "parent_call_sid"),
];
const RUNNING: [&str; 3] = ["queued", "ringing", "in-progress"];
/// The most seconds from a call's creation to its answer that a filter by `StartTime` allows for.
const RINGING_MAX: u64 = 3_600;
/// The same from its creation to its end, for a filter by `EndTime`.
pub(super) const DURATION_MAX: u64 = 2 * 86_400;
const CONCURRENT_QUERIES: usize = 16;
/// For how long the response to an update waits until the call has applied it.
const SETTLE_TIME: Duration = Duration::from_millis(500);
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A call of this application that the cluster has.
pub(super) struct Snapshot {
    pub(super) state: CallState,
    /// Whether it has handled every update that it has accepted.
    is_settled: bool,
    /// Whether it has a recording that has ended and is not stored yet.
    pub(super) is_uploading: bool,
}

/// The leg that a `CallSid` names.
pub(super) struct Found {
    pub(super) resource: Value,
    /// The state of its call and the leg's name, unless the leg has ended.
    pub(super) leg: Option<(CallState, String)>,
}

/// Returns the Unix time in milliseconds.
pub(super) fn now() -> u64 {
    wall().as_millis() as u64
}

fn not_in_progress() -> Failure {
    Failure::invalid(21_220, "Call is not in-progress. Cannot redirect.")
}

impl Account<'_> {
    /// Returns the call with this key, if it belongs to this application.
    pub(super) async fn snapshot(&self, key: &str) -> Result<Option<Snapshot>, Failure> {
        let id = key.parse().map_err(|_| self.not_found())?;
        let failed = locked(&self.unreachable).clone();
        let found = match self.api.calls.find_call(id, &failed).await {
            Ok(found) if found.call.app == self.app.config.settings.name => found,
            Ok(_) => return Ok(None),
            Err(unreachable) => {
                self.api.calls.check_coverage(&unreachable).await?;
                *locked(&self.unreachable) = unreachable;
                return Ok(None);
            }
        };
        *locked(&self.unreachable) = found.unreachable;

        let call: Value = serde_json::from_str(&found.app_state).unwrap_or_default();
        // A call that has ended stays for a while without its legs and its state.
        let has_ended = call["legs"] == json!({}) && call["state"] == json!({});
        if has_ended {
            return Ok(None);
        }

        Ok(call.get("state").map(|state| Snapshot {
            state: CallState::new(&self.settings().account_sid, key, state),
            is_settled: call["queued"] == 0 && call["pending"]["event"] != "signal",
            is_uploading: call["uploading"] == true,
        }))
    }

    /// Returns the calls with these keys that still exist.
    pub(super) async fn states(&self, keys: Vec<String>) -> Result<Vec<CallState>, Failure> {
        let queries = stream::iter(keys).map(|key| async move { self.snapshot(&key).await });
        let found: Vec<_> = queries.buffered(CONCURRENT_QUERIES).try_collect().await?;
        Ok(found.into_iter().flatten().map(|call| call.state).collect())
    }

    /// Returns the keys of the application's calls.
    pub(super) async fn call_keys(&self) -> Result<Vec<String>, Failure> {
        let found = calls_of(self.api, self.app.config.settings.name)
            .await
            .map_err(Failure::unavailable)?;
        *locked(&self.unreachable) = found.unreachable;
        Ok(found.calls.into_iter().map(|call| call.key).collect())
    }

    /// Returns the call of a leg, and the leg's number. The SID does not contain the number, so
    /// each is tried, lowest first.
    pub(super) async fn call_of(&self, sid: &str) -> Result<Option<(Snapshot, u16)>, Failure> {
        if !is_sid(sid, "CA") {
            return Ok(None);
        }

        for number in 0..=LEGS_MAX {
            if let Some(call) = self.snapshot(&call_sid(&sid[2..], number)[2..]).await? {
                return Ok(Some((call, number)));
            }
        }
        Ok(None)
    }

    /// Finds a leg in the cluster.
    pub(super) async fn find_running(&self, sid: &str) -> Result<Option<Found>, Failure> {
        let Some((Snapshot { state, .. }, number)) = self.call_of(sid).await? else {
            return Ok(None);
        };

        // Release 0.1.1 gives a call its leg only when the first document has arrived.
        let calls = state.calls();
        let needs_placeholder = calls.is_empty() && number == 0;
        let resource = match needs_placeholder {
            true => {
                let fields = json!({
                    "sid": sid,
                    "status": "ringing",
                    "direction": "inbound",
                    "date_created": date(now()),
                });
                Some(complete_resource(&self.settings().account_sid, fields))
            }
            false => calls.into_iter().find(|call| call["sid"] == sid),
        };

        Ok(resource.map(|resource| Found {
            leg: resource["end_time"]
                .is_null()
                .then(|| (state, leg_name(number))),
            resource,
        }))
    }

    /// Finds a leg in the cluster or in the storage. It waits for neither if the other has it.
    pub(super) async fn find_call(&self, sid: &str) -> Result<Found, Failure> {
        let Some(archive) = self.archive_for(sid, "CA") else {
            return self
                .find_running(sid)
                .await?
                .ok_or_else(|| self.not_found());
        };

        let running = tokio::select! {
            running = Box::pin(self.find_running(sid)) => running,
            Ok(Some(resource)) = async {
                // Most requests concern a call in progress, and need no storage.
                sleep(POLL_INTERVAL).await;
                archive.resource(sid).await
            } => return Ok(Found { resource, leg: None }),
        };

        if let Ok(Some(found)) = running {
            return Ok(found);
        }
        match archive.resource(sid).await? {
            Some(resource) => Ok(Found {
                resource,
                leg: None,
            }),
            None => running?.ok_or_else(|| self.not_found()),
        }
    }

    /// Places a call. Returns its first state.
    pub(super) async fn originate(&self, mut order: Value) -> Result<CallState, Failure> {
        check_dial_to(self.api, self.app)?;
        let app = self.app.config.settings.name;
        let id = idempotency_key(self.headers)?;

        let placed = self
            .api
            .node
            .originate_once(app, &id, order.to_string())
            .await;
        let (key, is_new) = match placed {
            Ok((key, is_new)) => (key.to_string(), is_new),
            Err(OriginateError::Order(reason)) => return Err(Failure::invalid(21_215, reason)),
            Err(error) => return Err(Failure::unavailable(error.to_string())),
        };

        let first = CallState::new(&self.settings().account_sid, &key, &order["state"].take());
        match is_new {
            true => Ok(first),
            false => Ok(self.snapshot(&key).await?.map_or(first, |call| call.state)),
        }
    }

    pub(super) async fn create_call(&self) -> Outcome {
        let order = new_call(self.settings(), &self.form, now())?;
        let state = self.originate(order).await?;

        let sid = call_sid(state.key(), 0);
        let resource = state.calls().into_iter().find(|call| call["sid"] == sid);
        Ok(self.created(resource.unwrap_or_default()))
    }

    pub(super) async fn list_calls(&self) -> Outcome {
        dates::reject_others(&self.form, &["StartTime", "EndTime"])?;
        let start = DateFilter::read(&self.form, "StartTime")?;
        let end = DateFilter::read(&self.form, "EndTime")?;

        let selects = |call: &Value| {
            let started = Some(&call["start_time"]).filter(|date| !date.is_null());
            self.selects(call, &FILTERS)
                && start.allows(started.unwrap_or(&call["date_created"]))
                && end.allows(&call["end_time"])
        };
        let mut selection = Selection {
            earliest: (start.earliest().saturating_sub(RINGING_MAX))
                .max(end.earliest().saturating_sub(DURATION_MAX)),
            latest: start.latest().min(end.latest()),
            selects: &selects,
        };

        let states = match self.form.get("ParentCallSid") {
            None => self.states(self.call_keys().await?).await?,
            Some(parent) => {
                let Some(parent) = optional(self.find_call(parent).await)? else {
                    return self.respond_page("calls", Vec::new());
                };
                // A leg dials only while it exists.
                let time = |field| parent.resource[field].as_str().and_then(parse_date);
                selection.earliest = selection.earliest.max(time("date_created").unwrap_or(0));
                selection.latest = selection.latest.min(time("end_time").unwrap_or(u64::MAX));
                let sid = parent.resource["sid"].as_str().unwrap_or_default();
                match parent.leg {
                    Some((state, _)) => vec![state],
                    // A leg that the REST API has redirected outlives its parent.
                    None => self.states(vec![sid[2..].to_owned()]).await?,
                }
            }
        };

        let running = states
            .iter()
            .flat_map(CallState::calls)
            .filter(selects)
            .collect();

        let stored = match self.form.get("Status") {
            Some(status) if RUNNING.contains(&status) => Listing::default(),
            _ => self.stored(Kind::Call, &selection).await?,
        };
        self.respond_merged("calls", running, stored)
    }

    /// Sends an update to the call with this key. Returns whether its leg still exists.
    pub(super) async fn signal(&self, key: &str, update: &Update) -> Result<bool, Failure> {
        let body = update.to_signal();
        if body.to_string().len() > SIGNAL_BYTES_MAX {
            let reason = "the parameters exceed 4 KiB; use Url in place of Twiml";
            return Err(Failure::invalid(INVALID_PARAMETER, reason));
        }

        let signal = RemoteSignal {
            app: self.app.config.settings.name.to_owned(),
            signal_id: idempotency_key(self.headers)?,
            body,
        };

        let key = key.parse().map_err(|_| self.not_found())?;
        match self.api.node.signal(key, json!(signal).to_string()).await {
            Ok(()) => Ok(true),
            Err(
                SignalError::NoCall
                | SignalError::Ended
                | SignalError::Refused(SignalRejection::Forbidden),
            ) => Ok(false),
            Err(error) => Err(Failure::unavailable(error.to_string())),
        }
    }

    /// Returns a call once it has applied its updates, so that the next request finds their effect.
    /// Returns `None` if it has ended, or is waiting for a handler.
    pub(super) async fn settled(&self, key: &str) -> Option<CallState> {
        let deadline = Instant::now() + SETTLE_TIME;
        while Instant::now() < deadline {
            let call = self.snapshot(key).await.ok()??;
            if call.is_settled {
                return Some(call.state);
            }
            sleep(POLL_INTERVAL).await;
        }
        None
    }

    /// Sends this request's form to a leg. Returns whether that still exists.
    pub(super) async fn update(
        &self,
        state: &CallState,
        leg: &str,
        is_answered: bool,
    ) -> Result<bool, Failure> {
        check_update(&self.form)?;

        let mut update = Update {
            leg: leg.to_owned(),
            form: self.form.clone(),
            ..Update::default()
        };
        if self.form.interrupts(is_answered) {
            update.interrupts = state.callees(leg);
            update.interrupts.push(leg.to_owned());
        }

        self.signal(state.key(), &update).await
    }

    /// Deletes a call that has ended. Its recordings stay.
    pub(super) async fn delete_call(&self, sid: &str) -> Outcome {
        if let Some(archive) = self.archive_for(sid, "CA")
            && let Some(stored) = archive.resource(sid).await?
        {
            archive.delete(&stored).await?;
            return Ok(StatusCode::NO_CONTENT.into_response());
        }

        self.find_call(sid).await?;
        let reason = "a call can be deleted only once it has ended and is stored";
        Err(Failure::invalid(20_009, reason))
    }

    pub(super) async fn update_call(&self, sid: &str) -> Outcome {
        let Found { mut resource, leg } = self.find_call(sid).await?;
        let is_answered = resource["status"] == "in-progress";
        let status = self.form.choice("Status", &["completed", "canceled"])?;
        let is_accepted = match &leg {
            Some((state, leg)) => self.update(state, leg, is_answered).await?,
            None => false,
        };

        match status {
            None if !is_accepted => return Err(not_in_progress()),
            Some(_) if leg.is_some() && self.form.interrupts(is_answered) => {
                resource["status"] = json!(if is_answered { "completed" } else { "canceled" });
            }
            _ => {}
        }
        Ok(self.respond(resource))
    }
}
