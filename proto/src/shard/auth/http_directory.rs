//! Looks up digest credentials at an HTTP user directory (NAMES.md N11).
//!
//! The directory is queried for every request with credentials, so a password change applies at
//! once. The request waits here, and is redelivered when the response arrives. Nothing is
//! replicated, because UAs retransmit. Entries expire by
//! [nonce epoch](crate::io::Input::NonceEpoch).

use std::collections::BTreeMap;
use std::net::IpAddr;

use bytes::Bytes;
use callring_base::flow::Flow;
use callring_base::ids::CallId;
use callring_base::limits::CONTACTS_MAX;
use callring_base::task::{Task, TaskOrigin, TaskOutcome, TaskRun};
use callring_base::time::Duration;
use callring_sip::digest::Hash;
use callring_sip::htdigest::Ha1;
use callring_sip::locator::Sealer;
use callring_sip::message::Message;
use callring_sip::registrar::aor_of;
use callring_sip::uri::Uri;
use serde::{Deserialize, Serialize};

use crate::io::Output;
use crate::shard::transport::Sender;

/// The task key of directory lookups. No call or named record has this key.
pub(crate) const DIRECTORY: CallId = CallId {
    position: 0,
    nonce: 0,
};
const TIMEOUT: Duration = Duration::from_secs(3);
/// The maximum number of pending lookups, in total and per source. Beyond it, the request is
/// dropped and its UA retransmits.
const OPEN_MAX: usize = 128;
const OPEN_PER_SOURCE_MAX: usize = 32;
/// The maximum number of results cached per generation, for retransmissions. Beyond it, the older
/// generation is dropped.
const CACHED_MAX: usize = 2_048;

/// The JSON body of a lookup.
#[derive(Serialize)]
pub(super) struct UserQuery {
    pub(super) user: String,
    pub(super) realm: String,
    /// To of a REGISTER, From of other requests.
    pub(super) aor: Option<String>,
    pub(super) source: IpAddr,
}

/// The directory's entry for a user. It is empty if the user is unknown.
#[derive(Default, Deserialize)]
pub(crate) struct Account {
    ha1: Option<Ha1>,
    /// The addresses-of-record that the user may register. `None` allows only the user's own.
    aors: Option<Vec<String>>,
    /// The maximum number of bindings allowed.
    pub(crate) contacts: Option<usize>,
}

impl Account {
    fn read(outcome: TaskOutcome) -> Result<Self, String> {
        let body = outcome.map_err(|error| error.to_string())?;
        // The parser's own error message could quote a secret.
        let mut account: Self = serde_json::from_slice(&body).map_err(|error| {
            let column = error.column();
            format!("column {column}: expected {{}}, or ha1 (text), aors (list), contacts (number)")
        })?;
        if let Some(ha1) = &mut account.ha1 {
            ha1.make_ascii_lowercase();
        }

        // Only `{}` means that the user is unknown. Any other body without `ha1` is most likely an
        // error report.
        let compact = body.iter().filter(|byte| !byte.is_ascii_whitespace());
        if !compact.eq(b"{}") && account.hash().is_none() {
            return Err("ha1 needs 32 hexadecimal digits (MD5) or 64 (SHA-256)".to_owned());
        }
        if !matches!(account.contacts, None | Some(1..=CONTACTS_MAX)) {
            return Err(format!("contacts must be 1 to {CONTACTS_MAX}"));
        }
        Ok(account)
    }

    /// Returns the digest algorithm of the HA1.
    pub(crate) fn hash(&self) -> Option<Hash> {
        let ha1 = self.ha1.as_ref()?;
        match (ha1.bytes().all(|byte| byte.is_ascii_hexdigit()), ha1.len()) {
            (true, 32) => Some(Hash::Md5),
            (true, 64) => Some(Hash::Sha256),
            _ => None,
        }
    }

    pub(crate) fn secret(&self) -> Option<&Ha1> {
        self.ha1.as_ref()
    }

    /// Returns whether the user may register `aor` and call from it, or `None` if the directory did
    /// not specify.
    pub(crate) fn may_use(&self, aor: &str) -> Option<bool> {
        let is_aor = |listed: &String| {
            let uri = format!("sip:{}", listed.strip_prefix("sip:").unwrap_or(listed));
            Uri::parse(&uri).is_ok_and(|uri| aor_of(&uri).as_deref() == Some(aor))
        };
        Some(self.aors.as_ref()?.iter().any(is_aor))
    }
}

/// A request that waits for its lookup.
struct PendingLookup {
    /// The request's [`request_hash`].
    hash: u128,
    flow: Flow,
    bytes: Bytes,
    /// Whether a new nonce epoch has started since.
    is_from_previous_epoch: bool,
}

/// A request whose lookup has finished.
pub(crate) struct FinishedLookup {
    /// The request to redeliver, and its flow.
    pub(crate) request: (Flow, Bytes),
    /// What is wrong with the directory's response, if it was invalid.
    pub(crate) invalid: Option<String>,
}

/// The result of a finished lookup.
enum CachedLookup {
    /// The directory has responded. The account is empty if the user is unknown.
    Account(Account),
    /// The request to the directory failed, or its response was invalid.
    Failed,
}

/// One shard's pending directory lookups and cached results.
#[derive(Default)]
pub(crate) struct Directory {
    url: String,
    /// The pending lookups, by the number of their task.
    open: BTreeMap<u32, PendingLookup>,
    /// The number of the latest task.
    last_task_number: u32,
    /// The results since the cache was last rotated, by [`request_hash`].
    recent: BTreeMap<u128, CachedLookup>,
    /// The generation before `recent`, which the next rotation drops.
    older: BTreeMap<u128, CachedLookup>,
    /// Whether the last lookup failed.
    failing: bool,
}

/// Whether the credentials needed to authenticate a request are available.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LookupStatus {
    /// The request can be authenticated.
    Ready,
    /// The request will be redelivered or retransmitted.
    Pending,
    /// The directory lookup failed.
    Failed,
    /// The login has failed too often, and the request has been rejected.
    Blocked,
}

impl Directory {
    /// Sets the URL of further lookups. Those that are pending keep their task numbers, so that a
    /// late response cannot be taken for that of another user.
    pub(super) fn set_url(&mut self, url: &str) {
        if self.url != url {
            url.clone_into(&mut self.url);
            self.recent.clear();
            self.older.clear();
            self.failing = false;
        }
    }

    /// Expires old entries at the start of a nonce epoch.
    pub(super) fn on_new_epoch(&mut self) {
        self.open.retain(|_, lookup| !lookup.is_from_previous_epoch);
        for lookup in self.open.values_mut() {
            lookup.is_from_previous_epoch = true;
        }
        self.rotate_cache();
    }

    fn rotate_cache(&mut self) {
        self.older = std::mem::take(&mut self.recent);
    }

    fn cached(&self, hash: u128) -> Option<&CachedLookup> {
        self.recent.get(&hash).or_else(|| self.older.get(&hash))
    }

    /// Returns the account that was looked up for the request with this [`request_hash`].
    pub(super) fn account(&self, hash: u128) -> Option<&Account> {
        match self.cached(hash)? {
            CachedLookup::Account(account) => Some(account),
            CachedLookup::Failed => None,
        }
    }

    /// Returns the status of the lookup for a request, and starts it if needed.
    pub(super) fn look_up(
        &mut self,
        sender: &mut Sender<'_>,
        query: &UserQuery,
        request: &Message,
        flow: &Flow,
    ) -> LookupStatus {
        let hash = request_hash(&sender.ids.sealer, request, flow);
        match self.cached(hash) {
            Some(CachedLookup::Account(_)) => return LookupStatus::Ready,
            Some(CachedLookup::Failed) => return LookupStatus::Failed,
            None => {}
        }

        let of_source = self
            .open
            .values()
            .filter(|lookup| lookup.flow.remote.ip() == flow.remote.ip());
        // A retransmission shares the lookup of the original request.
        if of_source.clone().any(|lookup| lookup.hash == hash) {
            return LookupStatus::Pending;
        }

        if self.open.len() >= OPEN_MAX || of_source.count() >= OPEN_PER_SOURCE_MAX {
            // Refreshes must not queue up behind an unresponsive server.
            if self.failing {
                return LookupStatus::Failed;
            }
            sender.stats.rejected.count("users_url_busy");
            return LookupStatus::Pending;
        }

        self.last_task_number = self.last_task_number.wrapping_add(1);
        let pending = PendingLookup {
            hash,
            flow: flow.clone(),
            bytes: request.bytes().clone(),
            is_from_previous_epoch: false,
        };
        self.open.insert(self.last_task_number, pending);

        sender.outbox.push(Output::Task(TaskRun {
            key: DIRECTORY,
            number: self.last_task_number,
            epoch: 0,
            task: Task::post(&self.url, query).timeout(TIMEOUT),
            origin: TaskOrigin::Shard,
        }));
        LookupStatus::Pending
    }

    /// Stores a lookup's result, and returns the request that waited for it.
    pub(crate) fn on_response(
        &mut self,
        number: u32,
        outcome: TaskOutcome,
    ) -> Option<FinishedLookup> {
        let open = self.open.remove(&number)?;
        let has_response = outcome.is_ok();
        let account = Account::read(outcome);
        let invalid = if has_response {
            account.as_ref().err().cloned()
        } else {
            None
        };

        match (&account, self.failing) {
            (Err(error), false) => tracing::warn!(
                why = error,
                "user lookup at the registrar's `url` failed; existing registrations can be \
                 refreshed, other logins get 503"
            ),
            (Ok(_), true) => tracing::info!("user lookup at the registrar's `url` works again"),
            _ => {}
        }
        self.failing = account.is_err();

        if self.recent.len() >= CACHED_MAX {
            self.rotate_cache();
        }
        let result = account.map_or(CachedLookup::Failed, CachedLookup::Account);
        self.recent.insert(open.hash, result);

        Some(FinishedLookup {
            request: (open.flow, open.bytes),
            invalid,
        })
    }
}

/// Returns the hash by which the result for exactly this request is cached.
pub(super) fn request_hash(sealer: &Sealer, request: &Message, flow: &Flow) -> u128 {
    let source = flow.remote.ip().to_string();
    sealer.fingerprint(&[b"account", request.bytes(), source.as_bytes()])
}
