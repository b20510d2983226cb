//! The resource `Calls`. Each leg of a call is one.

use axum::Json;
use axum::http::StatusCode;
use axum::response::IntoResponse as _;
use callring_apps::remote::CallSnapshot;
use callring_apps::remote::task_payloads::RemoteSignal;
use callring_proto::app::{OriginateError, SignalError};
use callring_proto::base::ids::CallId;
use callring_twiml::{Form, LEGS_MAX, call_resources, call_sid, check_update, leg_name, new_call};
use serde_json::{Value, json};

use super::{Account, Failure, Outcome, respond};
use crate::api::call_list::calls_of;
use crate::api::calls::{SIGNAL_BYTES_MAX, check_dial_to, idempotency_key};
use crate::remote::twiml::is_sid;
use crate::util::{locked, wall};

const FILTERS: [(&str, &str); 4] = [
    ("To", "to"),
    ("From", "from"),
    ("Status", "status"),
    ("ParentCallSid", "parent_call_sid"),
];

/// The call that a `CallSid` names.
pub(super) struct Found {
    pub(super) resource: Value,
    /// Its key and its leg, unless it has ended.
    pub(super) leg: Option<(CallId, String)>,
    state: Value,
}

impl Account<'_> {
    /// Returns the state of a call of this application.
    pub(super) async fn state_of(&self, key: &str) -> Result<Option<Value>, Failure> {
        let key = key.parse().map_err(|_| self.not_found())?;
        let failed = locked(&self.unreachable).clone();
        let found = match self.api.calls.find_call(key, &failed).await {
            Ok(found) if found.call.app == self.app.config.settings.name => found,
            Ok(_) => return Ok(None),
            Err(unreachable) => {
                self.api.calls.check_coverage(&unreachable).await?;
                *locked(&self.unreachable) = unreachable;
                return Ok(None);
            }
        };
        *locked(&self.unreachable) = found.unreachable;

        let snapshot = serde_json::from_str::<CallSnapshot>(&found.app_state).ok();
        Ok(snapshot.and_then(|one| serde_json::from_str(one.state?.get()).ok()))
    }

    fn resources(&self, key: &str, state: &Value) -> Vec<Value> {
        call_resources(&self.settings().account_sid, key, state)
    }

    /// Finds a call. Its SID does not tell the number of its leg, so the lowest are tried first.
    pub(super) async fn find_call(&self, sid: &str) -> Result<Found, Failure> {
        if !is_sid(sid, "CA") {
            return Err(self.not_found());
        }
        for number in 0..=LEGS_MAX {
            let key = &call_sid(&sid[2..], number)[2..];
            let state = self.state_of(key).await?;
            let resource = state
                .iter()
                .flat_map(|state| self.resources(key, state))
                .find(|one| one["sid"] == sid);
            if let Some(resource) = resource {
                let leg = key
                    .parse()
                    .ok()
                    .filter(|_| resource["end_time"].is_null())
                    .map(|key| (key, leg_name(number)));
                return Ok(Found {
                    resource,
                    leg,
                    state: state.unwrap_or_default(),
                });
            }
            if let Some(storage) = self
                .twiml
                .storage
                .as_ref()
                .filter(|_| number == 0 || number == LEGS_MAX)
                && let Some(resource) = storage.call(sid).await?
            {
                return Ok(Found {
                    resource,
                    leg: None,
                    state: Value::Null,
                });
            }
            // The state of a call has no leg until its first document has arrived.
            if state.is_some() && number == 0 {
                let resource = json!({"sid": sid, "account_sid": self.settings().account_sid, "status": "ringing", "direction": "inbound"});
                return Ok(Found {
                    resource,
                    leg: key.parse().ok().map(|key| (key, leg_name(0))),
                    state: Value::Null,
                });
            }
        }
        Err(self.not_found())
    }

    /// Places the call of a form. Returns its key and its state.
    pub(super) async fn originate(&self, form: &Form) -> Result<(String, Value), Failure> {
        check_dial_to(self.api, self.app)?;
        let mut order = new_call(self.settings(), form, wall().as_millis() as u64)?;
        let (app, id) = (
            self.app.config.settings.name,
            idempotency_key(self.headers)?,
        );
        match self
            .api
            .node
            .originate_once(app, &id, order.to_string())
            .await
        {
            Ok((key, _)) => Ok((key.to_string(), order["state"].take())),
            Err(OriginateError::Order(reason)) => Err((21_215, reason).into()),
            Err(reason) => Err(reason.to_string().into()),
        }
    }

    pub(super) async fn create_call(&self) -> Outcome {
        let (key, state) = self.originate(&self.form).await?;
        Ok((
            StatusCode::CREATED,
            Json(self.resources(&key, &state).pop()),
        )
            .into_response())
    }

    pub(super) async fn list_calls(&self) -> Outcome {
        let (mut all, (start, size)) = (Vec::new(), self.window());
        if let Some(parent) = self.form.get("ParentCallSid") {
            let found = match self.find_call(parent).await {
                Ok(found) => found.leg.map(|(key, _)| (key, found.state)),
                Err(Failure(StatusCode::NOT_FOUND, ..)) => None,
                Err(failure) => return Err(failure),
            };
            all.extend(
                found
                    .into_iter()
                    .flat_map(|(key, state)| self.resources(&key.to_string(), &state)),
            );
            all.retain(|one| self.selects(one, &FILTERS));
            return self.page("calls", all);
        }

        let found = calls_of(self.api, self.app.config.settings.name).await?;
        *locked(&self.unreachable) = found.unreachable;
        for call in found.calls {
            let state = self.state_of(&call.key).await?.unwrap_or_default();
            all.extend(
                self.resources(&call.key, &state)
                    .into_iter()
                    .filter(|one| self.selects(one, &FILTERS)),
            );
            if all.len() > start + size {
                break;
            }
        }
        self.page("calls", all)
    }

    /// Sends this request's form to a leg.
    pub(super) async fn update(&self, key: CallId, leg: &str) -> Result<(), Failure> {
        check_update(&self.form)?;
        let body = json!({"twilio": {"leg": leg, "form": self.form}});
        if body.to_string().len() > SIGNAL_BYTES_MAX {
            return Err((
                20_001,
                "the parameters exceed 4 KiB; use Url in place of Twiml".to_owned(),
            )
                .into());
        }
        let signal = RemoteSignal {
            app: self.app.config.settings.name.to_owned(),
            signal_id: idempotency_key(self.headers)?,
            body,
        };
        match self.api.node.signal(key, json!(signal).to_string()).await {
            Err(SignalError::NoCall | SignalError::Ended) => Err(self.not_found()),
            result => result.map_err(|reason| reason.to_string().into()),
        }
    }

    pub(super) async fn update_call(&self, sid: &str) -> Outcome {
        let Found {
            mut resource, leg, ..
        } = self.find_call(sid).await?;
        match (leg, self.form.get("Status")) {
            (None, Some(_)) => {}
            (None, None) => {
                return Err((
                    21_220,
                    "Call is not in-progress. Cannot redirect.".to_owned(),
                )
                    .into());
            }
            (Some((key, leg)), status) => {
                self.update(key, &leg).await?;
                match (status, resource["status"] == "in-progress") {
                    (Some("completed"), true) => resource["status"] = json!("completed"),
                    (Some(_), false) => resource["status"] = json!("canceled"),
                    _ => {}
                }
            }
        }
        respond(resource)
    }
}
