//! Completes short host names with the search list of `/etc/resolv.conf`.
//!
//! A host with fewer dots than `ndots` is tried in each search domain, and then as written. Unlike
//! the system resolver, this one never completes a longer name, so a mistyped carrier cannot match
//! a wildcard record in a search domain. An absolute name is never completed.

use std::time::Duration;

use callring_proto::base::limits::DNS_QUERY_TIMEOUT;
use callring_proto::sip::resolve::{Name, Question, Record, RecordData, RecordType, Reply};
use tokio::time::{Instant, timeout_at};

/// The time for all search domains together. The rest of the query timeout is kept for the name as
/// written, so that an unresponsive search domain cannot make public names fail.
const SEARCH_TIMEOUT: Duration = DNS_QUERY_TIMEOUT.checked_div(2).unwrap();
/// Kubernetes allows a pod this many search domains.
const MAX_DOMAINS: usize = 32;
/// The cap in resolv.conf(5).
const MAX_NDOTS: usize = 15;

/// The `search` or `domain` line and the `ndots` option of resolv.conf(5).
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct SearchList {
    domains: Vec<Name>,
    ndots: usize,
}

impl SearchList {
    /// The last `search` or `domain` line applies.
    pub(super) fn new(config: &resolv_conf::Config) -> Self {
        let domains = config
            .get_last_search_or_domain()
            .filter_map(|domain| Name::read(domain))
            .filter(|name| !name.is_root())
            .take(MAX_DOMAINS)
            .collect();

        // A name without a dot is completed even with `ndots:0`.
        let ndots = (config.ndots as usize).clamp(1, MAX_NDOTS);
        Self { domains, ndots }
    }

    /// Resolves `question`, and calls `query` for each name that it tries.
    ///
    /// The first domain in which the host exists decides, even if it has no records of the
    /// requested type. The SRV, A and AAAA records of one host therefore come from one domain.
    pub(super) async fn resolve<F: Future<Output = Reply>>(
        &self,
        question: &Question,
        query: impl Fn(Question) -> F,
    ) -> Reply {
        let deadline = Instant::now() + SEARCH_TIMEOUT;
        let mut has_domain_failed = false;
        // A negative result may be cached only for the shortest negative caching TTL
        // (`negative_ttl`) of all names that were tried. `Reply::Answer` is any reply that is not a
        // failure.
        let mut shortest_ttl = u32::MAX;
        for name in self.completions(&question.name) {
            let completed = Question { name, ..*question };
            let found = timeout_at(deadline, try_domain(&completed, &query)).await;
            match found {
                Ok(DomainResult::HostExists(reply)) => {
                    return with_alias(reply, &question.name, completed.name);
                }
                Ok(DomainResult::NoHost(Reply::Answer { negative_ttl, .. })) => {
                    shortest_ttl = shortest_ttl.min(negative_ttl);
                }
                Ok(DomainResult::NoHost(Reply::Failed)) => has_domain_failed = true,
                Err(_) => {
                    has_domain_failed = true;
                    break;
                }
            }
        }

        let mut reply = query(question.clone()).await;
        // The name may exist in the domain that failed, so its absence must not be cached.
        if has_domain_failed && !has_records(&reply) {
            return Reply::Failed;
        }

        if let Reply::Answer { negative_ttl, .. } = &mut reply {
            *negative_ttl = shortest_ttl.min(*negative_ttl);
        }
        reply
    }

    /// Returns the names to try before `name` itself.
    fn completions(&self, name: &Name) -> Vec<Name> {
        if name.is_absolute() || host_of(name).matches('.').count() >= self.ndots {
            return Vec::new();
        }

        let complete = |domain: &Name| Name::read(&format!("{name}.{domain}"));
        self.domains.iter().filter_map(complete).collect()
    }
}

/// Returns `name` without service labels such as `_sip._udp`.
pub(super) fn host_of(name: &Name) -> &str {
    let mut host = name.as_str();
    while let Some((label, rest)) = host.split_once('.')
        && label.starts_with('_')
    {
        host = rest;
    }
    host
}

/// The reply to a question in one search domain.
enum DomainResult {
    /// The host exists in the domain, perhaps without records of the requested type.
    HostExists(Reply),
    /// The host was not found in the domain.
    NoHost(Reply),
}

/// Sends `question`. If the reply has no records, checks whether the host has an address in the
/// same domain.
async fn try_domain<F: Future<Output = Reply>>(
    question: &Question,
    query: &impl Fn(Question) -> F,
) -> DomainResult {
    let reply = query(question.clone()).await;
    if has_records(&reply) {
        return DomainResult::HostExists(reply);
    }

    let Some(host) = Name::read(host_of(&question.name)) else {
        return DomainResult::NoHost(reply);
    };
    for kind in [RecordType::A, RecordType::Aaaa] {
        let name = host.clone();
        if kind != question.kind && has_records(&query(Question { name, kind }).await) {
            return DomainResult::HostExists(reply);
        }
    }

    DomainResult::NoHost(reply)
}

fn has_records(reply: &Reply) -> bool {
    matches!(reply, Reply::Answer { answer, .. } if !answer.is_empty())
}

/// Adds a CNAME from the short name to the completed one, because the sans-IO resolver accepts only
/// records that the queried name leads to.
fn with_alias(mut reply: Reply, short: &Name, completed: Name) -> Reply {
    if let Reply::Answer { answer, .. } = &mut reply
        && let Some(first) = answer.first()
    {
        let alias = Record {
            owner: short.clone(),
            ttl: first.ttl,
            data: RecordData::Cname(completed),
        };
        answer.insert(0, alias);
    }
    reply
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::dns::system_config::parse_resolv_conf;

    fn search_list(text: &str) -> SearchList {
        SearchList::new(&parse_resolv_conf(text.as_bytes()))
    }

    const POD: &str = "search voice.svc.test svc.test\noptions ndots:5\n";

    fn name(text: &str) -> Name {
        Name::read(text).unwrap()
    }

    /// Resolves against `zone`, whose entries are `NAME TYPE`, `DOMAIN fails` or `DOMAIN hangs`.
    /// Returns the owner of the last record, `none` or `failed`.
    async fn resolve(zone: &[&str], text: &str, kind: RecordType) -> String {
        let query = |question: Question| async move {
            let owner = question.name;
            let applies = |fault: &str| {
                let mut domains = zone.iter().filter_map(|entry| entry.strip_suffix(fault));
                domains.any(|domain| owner.as_str().ends_with(domain))
            };
            if applies(" hangs") {
                std::future::pending::<()>().await;
            }
            if applies(" fails") {
                return Reply::Failed;
            }
            let exists = zone.contains(&format!("{owner} {}", question.kind.as_str()).as_str());
            let data = RecordData::Address([192, 0, 2, 1].into());
            let ttl = 30;
            Reply::Answer {
                answer: Vec::from_iter(exists.then_some(Record { owner, ttl, data })),
                additional: Vec::new(),
                negative_ttl: ttl,
            }
        };
        let (list, name) = (search_list(POD), name(text));
        match list.resolve(&Question { name, kind }, query).await {
            Reply::Answer { answer, .. } => {
                assert!(
                    answer
                        .first()
                        .is_none_or(|first| first.owner.as_str() == text)
                );
                let last = answer.last();
                last.map_or("none".into(), |last| last.owner.to_string())
            }
            Reply::Failed => "failed".into(),
        }
    }

    #[test]
    fn only_hosts_with_fewer_dots_than_ndots_are_completed() {
        let long = vec!["a".repeat(62); 4].join(".");
        for (conf, host, expected) in [
            ("", "pbx", ""),
            ("search a.test B.test. # c", "pbx", "pbx.a.test pbx.b.test"),
            ("search a.test\ndomain b.test", "pbx", "pbx.b.test"),
            ("search . a/b", "pbx", ""),
            ("search a.test", "pbx.voice", ""),
            ("search a.test", "_sip._udp.pbx", "_sip._udp.pbx.a.test"),
            ("search a.test\noptions ndots:0", "pbx", "pbx.a.test"),
            ("options rotate ndots:2\nsearch a", "b.c", "b.c.a"),
            ("options ndots:2 ndots:x\nsearch a", "b.c.d", ""),
            (POD, &long, ""),
            (POD, "carrier.example.", ""),
            (POD, "_sip._udp.carrier.example.", ""),
        ] {
            let names = search_list(conf).completions(&name(host));
            let names: Vec<&str> = names.iter().map(Name::as_str).collect();
            assert_eq!(names.join(" "), expected, "{host} with {conf}");
        }
    }

    #[tokio::test]
    async fn the_first_domain_with_the_host_decides_for_every_type() {
        let zone = [
            "pbx.app.svc.test A",
            "pbx.app A",
            "pbx.app AAAA",
            "_sip._udp.pbx.app SRV",
            "_sip._udp.sbc.voice.svc.test SRV",
            "carrier.example A",
        ];
        for (name, kind, expected) in [
            ("pbx.app", RecordType::A, "pbx.app.svc.test"),
            ("pbx.app", RecordType::Aaaa, "none"),
            ("_sip._udp.pbx.app", RecordType::Srv, "none"),
            (
                "_sip._udp.sbc",
                RecordType::Srv,
                zone[4].trim_end_matches(" SRV"),
            ),
            ("carrier.example", RecordType::A, "carrier.example"),
            ("unknown", RecordType::A, "none"),
        ] {
            assert_eq!(resolve(&zone, name, kind).await, expected, "{name}");
        }
    }

    #[tokio::test]
    async fn a_failing_search_domain_does_not_hide_a_public_name() {
        for fault in ["svc.test fails", "svc.test hangs"] {
            let zone = [fault, "carrier.example A"];
            let public = resolve(&zone, "carrier.example", RecordType::A).await;
            assert_eq!(public, "carrier.example");
            assert_eq!(resolve(&zone, "pbx", RecordType::A).await, "failed");
        }
    }
}
