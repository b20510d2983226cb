//! Resolves the host names of everything but SIP targets, and serves the last good answer while DNS
//! fails (RFC 8767).
//!
//! These names go to the system's resolver, so that they mean the same as in other programs. It
//! reveals no TTL, so each use starts a lookup, or joins the one that is under way. A lookup
//! occupies a thread until the resolver gives up, which is why the cache belongs to the process.

use std::collections::HashMap;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, LazyLock, Mutex};
use std::time::Duration;

use callring_proto::base::limits::{DNS_CACHE_ENTRIES_MAX, DNS_STALE_MAX};
use dns_lookup::{AddrFamily, AddrInfoHints, LookupErrorKind, SockType, getaddrinfo};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout_at};

#[cfg(feature = "server")]
use crate::util::Stall;
use crate::util::{Bulkhead, BulkheadLimits, locked, spawn, spawn_blocking};

/// How long a lookup may take before the last answer is used. One that is older than [`RECENT`] is
/// more likely to be wrong, and gets the longer time.
const WAIT_WITH_RECENT_ANSWER: Duration = Duration::from_millis(200);
const WAIT_WITH_OLD_ANSWER: Duration = Duration::from_secs(1);
const RECENT: Duration = Duration::from_mins(5);
/// The status lists a name once DNS has not answered for the first time, and until the name has
/// been unused for the second.
#[cfg(feature = "server")]
const REPORT_AFTER: Duration = Duration::from_secs(2);
const REPORT_FOR: Duration = Duration::from_mins(1);
/// The pause after which a name is looked up again while the status lists it.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);
const LIMITS: BulkheadLimits = BulkheadLimits {
    running: 64,
    waiting: 1_024,
    hangs_after: Duration::from_secs(5),
};

static CACHE: LazyLock<Arc<HostCache>> =
    LazyLock::new(|| HostCache::new(Box::new(ask_system), PROBE_INTERVAL));

/// Returns the addresses of a host name or an IP address, with this port.
///
/// # Errors
/// If the name does not exist, or DNS fails and has not answered for it in the last day.
pub async fn lookup_host(host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    if let Ok(address) = host.parse::<IpAddr>() {
        return Ok(vec![SocketAddr::new(address, port)]);
    }

    let mut addresses = CACHE.resolve(host).await.map_err(io::Error::other)?;
    for address in &mut addresses {
        address.set_port(port);
    }
    Ok(addresses)
}

/// Starts [`lookup_host`] for a thread without a runtime, and returns the receiver of its result.
#[cfg(feature = "redis")]
pub(crate) fn start_lookup(
    host: &str,
    port: u16,
) -> std::sync::mpsc::Receiver<io::Result<Vec<SocketAddr>>> {
    // A lookup outlasts its caller, so the runtime must too.
    static RUNTIME: LazyLock<io::Result<tokio::runtime::Runtime>> = LazyLock::new(|| {
        let mut builder = tokio::runtime::Builder::new_multi_thread();
        builder
            .worker_threads(1)
            .thread_name("dns")
            .enable_time()
            .build()
    });

    // The caller need not wait for the result, so errors of `send` are ignored.
    let (sender, receiver) = std::sync::mpsc::channel();
    if let Ok(address) = host.parse::<IpAddr>() {
        drop(sender.send(Ok(vec![SocketAddr::new(address, port)])));
        return receiver;
    }

    let host = host.to_owned();
    match &*RUNTIME {
        Ok(runtime) => {
            let _context = runtime.enter();
            spawn(async move { drop(sender.send(lookup_host(&host, port).await)) });
        }
        Err(error) => drop(sender.send(Err(io::Error::other(error)))),
    }
    receiver
}

/// Like [`lookup_host`], for `HOST:PORT`.
///
/// # Errors
/// Also if the text has no port.
pub async fn lookup_host_and_port(text: &str) -> io::Result<Vec<SocketAddr>> {
    if let Ok(address) = text.parse() {
        return Ok(vec![address]);
    }

    let parts = text.rsplit_once(':');
    match parts.and_then(|(host, port)| Some((host, port.parse().ok()?))) {
        Some((host, port)) => lookup_host(host, port).await,
        None => Err(io::Error::new(
            ErrorKind::InvalidInput,
            "expected HOST:PORT",
        )),
    }
}

/// Returns the names in use for which DNS does not answer.
#[cfg(feature = "server")]
pub fn unanswered_hosts() -> Vec<Stall> {
    CACHE.unanswered()
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
enum LookupError {
    /// DNS has answered that the name has no address.
    #[error("{0}")]
    Unknown(String),
    #[error("{0}")]
    Unanswered(String),
}

type LookupResult = Result<Vec<SocketAddr>, LookupError>;
type Resolver = Box<dyn Fn(&str) -> LookupResult + Send + Sync>;

/// glibc also reports a name as unknown if the query for one family fails, and the other family has
/// no address. That result is therefore confirmed for each family alone.
fn ask_system(host: &str) -> LookupResult {
    let mut result = ask_for_family(host, None);
    for family in [AddrFamily::Inet, AddrFamily::Inet6] {
        if matches!(result, Err(LookupError::Unknown(_))) {
            result = ask_for_family(host, Some(family));
        }
    }
    result
}

/// `None` asks for the addresses of all families.
fn ask_for_family(host: &str, family: Option<AddrFamily>) -> LookupResult {
    let hints = AddrInfoHints {
        socktype: SockType::Stream.into(),
        address: family.map_or(0, Into::into),
        ..AddrInfoHints::default()
    };

    match getaddrinfo(Some(host), None, Some(hints)) {
        Ok(found) => Ok(found.flatten().map(|info| info.sockaddr).collect()),
        Err(error) => Err(match error.kind() {
            LookupErrorKind::NoName | LookupErrorKind::NoData => {
                LookupError::Unknown(io::Error::from(error).to_string())
            }
            _ => LookupError::Unanswered(io::Error::from(error).to_string()),
        }),
    }
}

struct HostCache {
    resolver: Resolver,
    probe_interval: Duration,
    threads: Bulkhead,
    hosts: Mutex<HashMap<String, Host>>,
}

struct Host {
    answer: Option<Answer>,
    /// The latest lookup, which may have ended.
    lookup: Lookup,
    /// When the first lookup began of those that DNS has not answered.
    unanswered_since: Option<Instant>,
}

#[derive(Clone)]
struct Answer {
    addresses: Vec<SocketAddr>,
    at: Instant,
}

#[derive(Clone)]
struct Lookup {
    began: Instant,
    /// Whether the lookup before it got no answer.
    follows_failure: bool,
    result: watch::Receiver<Option<LookupResult>>,
}

impl Lookup {
    /// The sender is also dropped if the lookup's runtime shuts down.
    fn has_ended(&self) -> bool {
        self.result.borrow().is_some() || self.result.has_changed().is_err()
    }

    async fn result(mut self) -> LookupResult {
        let result = self.result.wait_for(Option::is_some).await;
        let result = result.ok().and_then(|result| result.clone());
        result.unwrap_or_else(|| Err(LookupError::Unanswered("the lookup was cancelled".into())))
    }
}

impl HostCache {
    fn new(resolver: Resolver, probe_interval: Duration) -> Arc<Self> {
        Arc::new(Self {
            resolver,
            probe_interval,
            threads: Bulkhead::new(LIMITS),
            hosts: Mutex::default(),
        })
    }

    async fn resolve(self: &Arc<Self>, name: &str) -> LookupResult {
        let (lookup, answer) = self.join_lookup(name);
        let Some(answer) = answer.filter(|answer| answer.at.elapsed() < DNS_STALE_MAX) else {
            return lookup.result().await;
        };

        let wait = if lookup.follows_failure {
            Duration::ZERO
        } else if answer.at.elapsed() < RECENT {
            WAIT_WITH_RECENT_ANSWER
        } else {
            WAIT_WITH_OLD_ANSWER
        };
        match timeout_at(lookup.began + wait, lookup.result()).await {
            Ok(Err(LookupError::Unanswered(_))) | Err(_) => Ok(answer.addresses),
            Ok(result) => result,
        }
    }

    /// Returns the name's lookup, which it starts unless one is under way, and its last answer.
    fn join_lookup(self: &Arc<Self>, name: &str) -> (Lookup, Option<Answer>) {
        let mut hosts = locked(&self.hosts);
        if let Some(host) = hosts.get(name)
            && !host.lookup.has_ended()
        {
            return (host.lookup.clone(), host.answer.clone());
        }

        let previous = hosts.remove(name);
        if hosts.len() >= DNS_CACHE_ENTRIES_MAX {
            // Names that never had an address go first, so that they displace no answers.
            let value = |host: &Host| (host.answer.is_some(), host.lookup.began);
            let least = hosts.iter().min_by_key(|(_, host)| value(host));
            if let Some(least) = least.map(|(name, _)| name.clone()) {
                hosts.remove(&least);
            }
        }

        let began = Instant::now();
        let failing_since = previous.as_ref().and_then(|host| host.unanswered_since);
        let (sender, result) = watch::channel(None);
        let lookup = Lookup {
            began,
            follows_failure: failing_since.is_some(),
            result,
        };
        let answer = previous.and_then(|host| host.answer);
        let host = Host {
            answer: answer.clone(),
            lookup: lookup.clone(),
            unanswered_since: failing_since.or(Some(began)),
        };
        hosts.insert(name.to_owned(), host);
        drop(hosts);

        // The lookup continues without its callers, so that a late answer is not lost.
        let (cache, name) = (self.clone(), name.to_owned());
        spawn(async move {
            let result = cache.ask(&name).await;
            cache.record(&name, &result);
            sender.send_replace(Some(result));
            cache.probe(&name, began).await;
        });
        (lookup, answer)
    }

    /// Repeats the unanswered lookup that `began` then, until it is answered, replaced or no longer
    /// reported. The status thus shows the end of an outage even if the name is not used again.
    async fn probe(self: &Arc<Self>, name: &str, began: Instant) {
        let is_open = |host: &Host| host.lookup.began == began && host.unanswered_since.is_some();
        let is_due = || locked(&self.hosts).get(name).is_some_and(is_open);
        while began.elapsed() + self.probe_interval < REPORT_FOR && is_due() {
            sleep(self.probe_interval).await;
            if is_due() {
                self.record(name, &self.ask(name).await);
            }
        }
    }

    async fn ask(self: &Arc<Self>, name: &str) -> LookupResult {
        let (cache, name) = (self.clone(), name.to_owned());
        let on_thread = async { spawn_blocking(move || (cache.resolver)(&name)).await };

        let unanswered = |reason| Err(LookupError::Unanswered(reason));
        match self.threads.run(on_thread).await {
            Ok(Ok(result)) => result,
            Ok(Err(error)) => unanswered(error.to_string()),
            Err(refusal) => unanswered(format!("DNS is unavailable: {refusal}")),
        }
    }

    fn record(&self, name: &str, result: &LookupResult) {
        let mut hosts = locked(&self.hosts);
        let Some(host) = hosts.get_mut(name) else {
            return;
        };

        if let Err(LookupError::Unanswered(error)) = result {
            if host.answer.is_some() && !host.lookup.follows_failure && !host.lookup.has_ended() {
                tracing::warn!(host = name, %error, "DNS fails; using the last known addresses");
            }
            return;
        }

        host.unanswered_since = None;
        host.answer = result.clone().ok().map(|addresses| Answer {
            addresses,
            at: Instant::now(),
        });
    }

    #[cfg(feature = "server")]
    fn unanswered(&self) -> Vec<Stall> {
        let stall = |(name, host): (&String, &Host)| {
            let silence = host.unanswered_since?.elapsed();
            let is_in_use = host.lookup.began.elapsed() < REPORT_FOR;
            (is_in_use && silence >= REPORT_AFTER).then(|| Stall {
                name: name.clone(),
                seconds: silence.as_secs(),
            })
        };
        locked(&self.hosts).iter().filter_map(stall).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{Sender, channel};

    use super::*;

    /// Returns a cache whose lookups hang until they are sent a result.
    fn cache() -> (Arc<HostCache>, Sender<LookupResult>) {
        let (sender, results) = channel();
        let results = Mutex::new(results);
        let resolver = move |_: &str| locked(&results).recv().unwrap_or_else(|_| failure());
        (HostCache::new(Box::new(resolver), REPORT_FOR), sender)
    }

    #[tokio::test]
    async fn end_of_an_outage_is_noticed_without_a_further_use() {
        let results = Mutex::new(vec![answer(1), failure(), failure()]);
        let resolver = move |_: &str| locked(&results).pop().unwrap();
        let cache = HostCache::new(Box::new(resolver), Duration::from_millis(1));

        cache.resolve("a").await.unwrap_err();
        let has_recovered = async {
            while locked(&cache.hosts)["a"].unanswered_since.is_some() {
                sleep(Duration::from_millis(1)).await;
            }
        };
        timeout_at(Instant::now() + REPORT_FOR, has_recovered)
            .await
            .unwrap();
    }

    fn answer(last: u8) -> LookupResult {
        Ok(vec![([192, 0, 2, last], 0).into()])
    }

    fn failure() -> LookupResult {
        Err(LookupError::Unanswered("timeout".into()))
    }

    /// Ends the lookup that is under way, or a new one, with this result.
    async fn respond(cache: &Arc<HostCache>, dns: &Sender<LookupResult>, result: LookupResult) {
        let (lookup, _) = cache.join_lookup("a");
        dns.send(result.clone()).unwrap();
        assert_eq!(lookup.result().await, result);
    }

    #[tokio::test]
    async fn last_answer_is_used_while_dns_hangs_or_fails_and_replaced_afterwards() {
        let (cache, dns) = cache();
        respond(&cache, &dns, answer(1)).await;
        for _ in 0..100 {
            assert_eq!(cache.resolve("a").await, answer(1));
        }

        // All of those share one lookup, which takes this result.
        respond(&cache, &dns, failure()).await;
        assert_eq!(cache.resolve("a").await, answer(1));
        respond(&cache, &dns, answer(2)).await;
        assert_eq!(cache.resolve("a").await, answer(2));
    }

    #[tokio::test]
    async fn removed_name_loses_its_last_answer() {
        let (cache, dns) = cache();
        respond(&cache, &dns, answer(1)).await;
        respond(&cache, &dns, Err(LookupError::Unknown("NXDOMAIN".into()))).await;

        dns.send(failure()).unwrap();
        assert_eq!(cache.resolve("a").await, failure());
    }
}
