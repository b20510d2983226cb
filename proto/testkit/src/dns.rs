//! A mock DNS zone.

use std::net::IpAddr;

use callring_proto::sip::resolve::{Name, Question, Record, RecordData, Reply, Srv};

use crate::sealer;

/// A mock DNS zone with one `OWNER TYPE DATA` per line. Queries for `OWNER lost` get no response,
/// and with `* lost` none does.
#[derive(Clone)]
pub struct Zone {
    lines: Vec<Vec<String>>,
    /// Whether every name has an IPv4 address.
    has_every_host: bool,
}

impl Zone {
    pub fn new(text: &str) -> Self {
        let words = |line: &str| line.split(' ').map(str::to_owned).collect();
        Self {
            lines: text.lines().map(words).collect(),
            has_every_host: false,
        }
    }

    /// A zone in which every name has an IPv4 address, and no other record.
    pub fn with_every_host() -> Self {
        Self {
            lines: Vec::new(),
            has_every_host: true,
        }
    }

    fn records(&self, owner: &Name, types: &[&str]) -> Vec<Record> {
        if self.has_every_host && types == ["A"] {
            return vec![Record {
                owner: owner.clone(),
                ttl: 60,
                data: RecordData::Address(address_of(owner)),
            }];
        }

        self.lines
            .iter()
            .filter(|words| name(&words[0]) == *owner)
            .filter(|words| types.contains(&words[1].as_str()))
            .map(|words| Record {
                owner: owner.clone(),
                ttl: 60,
                data: data(&words[1], &words[2..]),
            })
            .collect()
    }

    /// Responds like a recursive resolver: follows CNAMEs and adds glue for SRV targets.
    pub fn reply(&self, query: &Question) -> Option<Reply> {
        let mut owner = query.name.clone();
        let mut answer = Vec::new();
        for _ in 0..20 {
            let is_lost = self
                .lines
                .iter()
                .filter(|words| words[1] == "lost")
                .any(|words| words[0] == "*" || name(&words[0]) == owner);
            if is_lost {
                return None;
            }

            answer.extend(self.records(&owner, &[query.kind.as_str()]));
            let alias = self.records(&owner, &["CNAME"]);
            answer.extend(alias.clone());
            match alias.first().map(|record| &record.data) {
                Some(RecordData::Cname(next)) => owner = next.clone(),
                _ => break,
            }
        }

        let mut additional = Vec::new();
        for record in &answer {
            if let RecordData::Srv(srv) = &record.data {
                additional.extend(self.records(&srv.target, &["GLUE"]));
            }
        }

        Some(Reply::Answer {
            answer,
            additional,
            negative_ttl: 60,
        })
    }
}

/// Derives an address in 198.18.0.0/15 (RFC 2544) from a name.
fn address_of(host: &Name) -> IpAddr {
    let [.., high, low] = sealer().position(host.as_str().as_bytes()).to_be_bytes();
    [198, 18, high, low].into()
}

fn name(text: &str) -> Name {
    Name::read(text).unwrap_or_else(|| panic!("{text} is no name"))
}

fn data(kind: &str, words: &[String]) -> RecordData {
    let number = |at: usize| words[at].parse().unwrap();
    match kind {
        "CNAME" => RecordData::Cname(name(&words[0])),
        "A" | "AAAA" | "GLUE" => RecordData::Address(words[0].parse().unwrap()),
        "SRV" => RecordData::Srv(Srv {
            priority: number(0),
            weight: number(1),
            port: number(2),
            target: name(&words[3]),
        }),
        "NAPTR" => RecordData::Naptr {
            order: number(0),
            preference: number(1),
            flags: words[2].as_str().into(),
            service: words[3].as_str().into(),
            replacement: name(&words[4]),
        },
        other => panic!("{other}"),
    }
}
