//! Prompts a caller for the PIN, and checks it within the limits that all calls share.
//!
//! The rate limits are token buckets in a *shared record*, a replicated value that the
//! application's calls on all members read and write through the `shared` command. A right and a
//! wrong PIN take the same steps: a read, a conditional write and any wait. The caller gets the
//! result only after them, so neither parallel calls nor an early hangup yield a guess that is not
//! counted.
//!
//! Like a webhook, this module keeps no state of a call between its events. A response stores an
//! [`EntryState`] in the call, and the next event brings it back:
//!
//! | event | response |
//! |---|---|
//! | `incoming` | Read the buckets. |
//! | `digits` | Note whether the PIN is right, and read the buckets. |
//! | `shared`, after a read | Refuse the caller, prompt it, or write the buckets back. |
//! | `shared`, after a write | Start the wait if there is one, or else continue as for `timer`. |
//! | `timer` | Let the caller enter, prompt it again, or hang up. |

use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use callring_proto::base::escape::Escaped;
use callring_runtime::util::locked;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use subtle::ConstantTimeEq as _;

use super::PIN_DIGITS_MAX;
use super::pin_limits::{PinAdmission, PinBuckets, PinCaller, REFILL_MAX_S, Scopes, fingerprint};

/// The caller is hung up after this many wrong or missing PINs.
const TRIES_MAX: u64 = 3;
const RECORD: &str = "wrong-pins";
/// The fail2ban filter does not match this log target. The source of a wrong PIN may be a trunk,
/// which must not be banned.
const LOG_TARGET: &str = "callring::pin";

/// One application's wrong PINs at this member.
#[derive(Default)]
pub(crate) struct PinTally {
    pub(crate) wrong: AtomicUsize,
    pub refused: AtomicUsize,
    /// Replaces the shared record while that is unavailable.
    local_buckets: Mutex<PinBuckets>,
}

/// The state of a call that has not entered yet. Earlier releases use only `room` and `tries`.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct EntryState {
    room: String,
    /// The number of prompts so far.
    tries: u64,
    caller: PinCaller,
    attempt: Option<Attempt>,
}

/// An entered PIN whose result the caller does not have yet.
#[derive(Serialize, Deserialize)]
struct Attempt {
    is_right: bool,
    /// The hash of the token buckets as they were when they admitted this attempt.
    admitted_by: Option<String>,
    wait_s: u64,
}

/// Responds to one event of a call to a room with a PIN.
pub(super) struct PinEntry<'a> {
    pub(super) app: &'a str,
    pub(super) pin: &'a str,
    pub(super) prompt: &'a str,
    /// The command that puts the caller into the room.
    pub(super) enter: &'a Value,
    pub(super) tally: &'a PinTally,
    pub(super) event: &'a Value,
    pub(super) now_s: u64,
}

fn read_buckets(state: &EntryState) -> Value {
    json!({"state": state, "do": [{"shared": {"name": RECORD}}]})
}

impl PinEntry<'_> {
    /// Returns `None` if the event does not concern the PIN.
    pub(super) fn respond(&self) -> Option<Value> {
        let stored = || {
            self.event["state"]["tries"].as_u64()?;
            EntryState::deserialize(&self.event["state"]).ok()
        };

        Some(match self.event["event"].as_str()? {
            "incoming" => read_buckets(&EntryState {
                room: self.enter["conference"]["name"]
                    .as_str()
                    .unwrap_or_default()
                    .to_owned(),
                caller: PinCaller::deserialize(self.event).unwrap_or_default(),
                ..EntryState::default()
            }),
            "digits" => self.on_digits(stored()?),
            "shared" => self.on_buckets(stored()?),
            "timer" if self.event["name"] == "pin" => self.continue_entry(stored()?, 0),
            _ => return None,
        })
    }

    fn on_digits(&self, mut state: EntryState) -> Value {
        let digits = self.event["digits"].as_str().unwrap_or_default();
        if digits.is_empty() {
            state.attempt = None;
            return self.continue_entry(state, 0);
        }

        let is_right = bool::from(digits.as_bytes().ct_eq(self.pin.as_bytes()));
        if !is_right {
            self.tally.wrong.fetch_add(1, Relaxed);
            self.log(&state, None);
        }

        state.attempt = Some(Attempt {
            is_right,
            admitted_by: None,
            wait_s: 0,
        });
        read_buckets(&state)
    }

    /// Handles the result of a read or a conditional write of the shared record.
    fn on_buckets(&self, mut state: EntryState) -> Value {
        if let Some(error) = self.event["error"].as_str() {
            let app = self.app;
            tracing::warn!(
                app,
                error,
                "cannot count wrong PINs in the cluster; counting on this node"
            );
            let admission = self.admit_and_count(&mut locked(&self.tally.local_buckets), &state);
            return match admission {
                PinAdmission::Allowed { wait_s } => self.continue_entry(state, wait_s),
                PinAdmission::Refused { scope } => self.refuse(&state, scope),
            };
        }

        let mut buckets = PinBuckets::deserialize(&self.event["value"]).unwrap_or_default();
        let current = Some(fingerprint(&json!(buckets)));
        // A right PIN writes the buckets back unchanged. If its conditional write has failed but
        // the buckets are still the same, the conflicting write was for another right PIN. The
        // attempt is then still admitted, and need not write again.
        if let Some(attempt) = &state.attempt {
            let is_admitted = attempt.is_right && attempt.admitted_by == current;
            if self.event["written"] == true || is_admitted {
                let wait_s = attempt.wait_s;
                return self.continue_entry(state, wait_s);
            }
        }

        let wait_s = match self.admit_and_count(&mut buckets, &state) {
            PinAdmission::Allowed { wait_s } => wait_s,
            PinAdmission::Refused { scope } => return self.refuse(&state, scope),
        };
        // A caller that has entered no PIN yet is prompted at once.
        let Some(attempt) = &mut state.attempt else {
            return self.continue_entry(state, 0);
        };

        attempt.admitted_by = current;
        attempt.wait_s = wait_s;
        let write = json!({
            "name": RECORD,
            "value": buckets,
            "if_version": self.event["version"],
            "ttl_s": REFILL_MAX_S,
        });
        json!({"state": state, "do": [{"shared": write}]})
    }

    /// Checks the limits, and counts a wrong PIN that is within them.
    fn admit_and_count(&self, buckets: &mut PinBuckets, state: &EntryState) -> PinAdmission {
        let admission = buckets.admit(&state.caller, &state.room, self.now_s);
        let is_wrong = state.attempt.iter().any(|attempt| !attempt.is_right);
        if is_wrong && matches!(admission, PinAdmission::Allowed { .. }) {
            // An event's ID is random.
            let scopes = Scopes::sample(self.pin, &self.event["id"]);
            buckets.count(&state.caller, &state.room, scopes, self.now_s);
        }
        admission
    }

    fn has_caller(&self) -> bool {
        self.event["legs"]
            .as_object()
            .is_some_and(|legs| !legs.is_empty())
    }

    /// Lets an admitted caller enter, or prompts it. The result of a PIN is delayed by `wait_s`.
    fn continue_entry(&self, mut state: EntryState, wait_s: u64) -> Value {
        match &state.attempt {
            _ if !self.has_caller() => json!({}),
            Some(_) if wait_s > 0 => json!({"do": [{"timer": {"pin": wait_s}}]}),
            Some(attempt) if attempt.is_right => json!({"state": {}, "do": [self.enter]}),
            _ if state.tries >= TRIES_MAX => json!({"do": [{"hangup": {}}]}),
            _ => {
                state.tries += 1;
                state.attempt = None;
                let collect = json!({"collect": {"max": PIN_DIGITS_MAX + 1, "secret": true}});
                json!({"state": state, "do": [{"play": self.prompt}, collect]})
            }
        }
    }

    fn refuse(&self, state: &EntryState, scope: &str) -> Value {
        self.tally.refused.fetch_add(1, Relaxed);
        self.log(state, Some(scope));
        match state.tries {
            _ if !self.has_caller() => json!({}),
            // After 503 a trunk would fail over, and 403 looks like a failed login.
            0 => json!({"state": {}, "do": [{"reject": {"status": 603}}]}),
            _ => json!({"state": {}, "do": [{"hangup": {}}]}),
        }
    }

    /// Logs a wrong PIN, or a call that is refused by the limit of the scope `limit`.
    fn log(&self, state: &EntryState, limit: Option<&str>) {
        let message = match limit {
            Some(_) => "call refused: too many wrong conference PINs",
            None => "wrong conference PIN",
        };
        let PinCaller {
            source,
            peer,
            user,
            from,
        } = &state.caller;
        tracing::warn!(
            target: LOG_TARGET,
            source = source.map(display),
            peer,
            limit,
            app = self.app,
            key = self.event["call"].as_str().map(display),
            user = user.as_deref().map(|user| display(Escaped(user))),
            room = %Escaped(&state.room),
            from = %Escaped(from),
            "{message}"
        );
    }
}
