//! Connects a call if its account has credit, cuts it when that is used up, and charges it once.
//!
//! The billing service responds to `POST /credit` with `{"seconds": 600}`. It applies
//! `POST /charges` once for each `Idempotency-Key`, because a task may run twice.

use std::net::IpAddr;
use std::time::Duration;

use callring::apps::b2bua::{BridgedCall, CallSide, Hooks, Plan};
use callring::{Event, Message, Method, Reply, Task, TaskId, TaskOutcome};
use serde::{Deserialize, Serialize};
use serde_json::json;

const LOCK: TaskId = 1;
const CREDIT: TaskId = 2;
const CHARGE: TaskId = 3;

/// The application, whose fields are the table `[prepaid]` of the configuration file.
#[derive(Deserialize)]
pub(crate) struct Prepaid {
    /// The only permitted caller. It has authenticated the account that it puts into From.
    pub(crate) switch: IpAddr,
    pub(crate) carrier: String,
    pub(crate) billing_url: String,
}

/// The state of one call, which callring replicates.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Session {
    pub(crate) account: String,
    pub(crate) number: String,
    pub(crate) credit_s: u64,
}

#[derive(Deserialize)]
struct Credit {
    seconds: u64,
}

type Call<'a> = BridgedCall<'a, Session>;

impl Hooks for Prepaid {
    type State = Session;

    fn name(&self) -> &'static str {
        "prepaid"
    }

    fn on_invite(&self, call: &mut Call<'_>, invite: &Message) {
        if call.source().address != self.switch {
            return call.reject(Reply::new(403));
        }
        let Some(session) = Session::of(invite) else {
            return call.reject(Reply::new(404));
        };
        *call.state = session;

        // An account has one call at a time, so that no credit is spent twice.
        let lock = format!("account {}", call.state.account);
        call.shared(&lock).lock(LOCK, "");
    }

    fn on_event(&self, call: &mut Call<'_>, event: Event) {
        match event {
            Event::Shared { id: LOCK, outcome } => match outcome {
                Ok(lock) if lock.written => {
                    let url = format!("{}/credit", self.billing_url);
                    let query = json!({ "account": call.state.account });
                    call.run_task(CREDIT, Task::post(&url, &query).best_effort());
                }
                Ok(_) => call.reject(Reply::new(486)),
                Err(_) => call.reject(Reply::new(503)),
            },
            Event::Task {
                id: CREDIT,
                outcome,
            } => self.on_credit(call, outcome),
            _ => {}
        }
    }

    fn on_request(&self, _: &mut Call<'_>, _: CallSide, request: &Message) -> Option<Reply> {
        // After a transfer, the call would go on without being charged.
        (*request.method() == Method::Refer).then(|| Reply::new(403))
    }

    fn on_end(&self, call: &mut Call<'_>) {
        let Some(duration) = call.duration() else {
            return;
        };

        let seconds = duration.as_secs().min(call.state.credit_s);
        let url = format!("{}/charges", self.billing_url);
        let charge = json!({ "account": call.state.account, "seconds": seconds });
        call.run_task(CHARGE, Task::post(&url, &charge));
    }
}

impl Prepaid {
    fn on_credit(&self, call: &mut Call<'_>, outcome: TaskOutcome) {
        let credit = outcome
            .ok()
            .and_then(|body| serde_json::from_slice(&body).ok());
        match credit {
            None => call.reject(Reply::new(503)),
            Some(Credit { seconds: 0 }) => call.reject(Reply::new(402)),
            Some(Credit { seconds }) => {
                call.state.credit_s = seconds;
                call.limit_duration(Duration::from_secs(seconds));

                let target = format!("sip:{}@{}", call.state.number, self.carrier);
                call.connect(Plan::to(&target));
            }
        }
    }
}

impl Session {
    /// Returns `None` unless the INVITE is for a telephone number.
    fn of(invite: &Message) -> Option<Self> {
        let number = invite.uri().ok()?.user?;
        let is_number = number.chars().all(|c| c.is_ascii_digit() || c == '+');
        is_number.then_some(Self {
            account: invite.from().ok()?.uri.without_headers().to_owned(),
            number: number.to_owned(),
            credit_s: 0,
        })
    }
}
