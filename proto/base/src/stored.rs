//! The layout in which members gossip a [`PeerReportMap`]: a list of named [`PeerReport`]s.
//!
//! A peer's entry has the peer's name. Every other entry has a name that begins with a tab, which
//! no peer's does, and uses one field of the report:
//!
//! | Entry | Name, after the tab | Field |
//! |---|---|---|
//! | [`Counter`] | `calls ADDRESS`, `placed ADDRESS`, `turn ROUTE`, `substitute ID ID` | `calls` |
//! | [`AddressSet`] | one of [`ADDRESS_SETS`] | `down` |
//! | [`DrainSetting`] | `drain ADDRESS` | `calls`: the version, then two bits for the mode |
//! | [`RegistrationReport`] | `registration PEER` | `down`: the server; `calls`: 1 after a 403 |
//! | [`PeerReportMap::taken_over`] | `taken NODE PEER` | `calls` |

use crate::ids::NodeId;
use crate::peer::{
    AddressSet, Counter, DrainMode, DrainSetting, PeerReport, PeerReportMap, RegistrationReport,
    Substitution,
};

/// The name of each address set, after the tab.
const ADDRESS_SETS: [(AddressSet, &str); 7] = [
    (AddressSet::Overloaded, "overloaded"),
    (AddressSet::MissedPing, "missed"),
    (AddressSet::DelayingRedials, "redials"),
    (AddressSet::Stalled, "stalled"),
    (AddressSet::RedialledFrom, "replaced"),
    (AddressSet::PortClosed, "closed"),
    (AddressSet::TimedOut, "timeouts"),
];

/// The number of low bits that hold the mode of a drain setting.
const MODE_BITS: u32 = 2;

impl PeerReportMap {
    /// Returns the entries to gossip.
    #[must_use]
    pub fn to_entries(&self) -> Vec<(String, PeerReport)> {
        let with_calls = |calls| PeerReport {
            calls,
            ..PeerReport::default()
        };

        let mut entries = Vec::from_iter(self.peers.clone());
        for (counter, count) in &self.counters {
            entries.push((counter_name(*counter), with_calls(*count)));
        }
        for (set, name) in ADDRESS_SETS {
            if let Some(addresses) = self.address_sets.get(&set) {
                let report = PeerReport {
                    down: Some(addresses.clone()),
                    ..PeerReport::default()
                };
                entries.push((format!("\t{name}"), report));
            }
        }
        for (server, setting) in &self.drains {
            entries.push((
                format!("\tdrain {server}"),
                with_calls(encode_drain(*setting)),
            ));
        }
        for (peer, registration) in &self.registrations {
            let report = PeerReport {
                down: Some(Vec::from_iter(registration.server)),
                ..with_calls(registration.has_rejected_call.into())
            };
            entries.push((format!("\tregistration {peer}"), report));
        }
        for (peer, by_node) in &self.taken_over {
            for (NodeId(node), calls) in by_node {
                entries.push((format!("\ttaken {node} {peer}"), with_calls(*calls)));
            }
        }
        entries
    }

    /// Adds an entry that another member has gossiped. An idle peer is left out, and so is an entry
    /// of an unknown kind, which a later release may send.
    pub fn insert_entry(&mut self, name: &str, report: PeerReport) {
        let Some(name) = name.strip_prefix('\t') else {
            if report != PeerReport::default() {
                self.peers.insert(name.to_owned(), report);
            }
            return;
        };

        if let Some(counter) = parse_counter(name) {
            self.counters.insert(counter, report.calls);
        } else if let Some(Ok(server)) = name.strip_prefix("drain ").map(str::parse) {
            self.drains.insert(server, decode_drain(report.calls));
        } else if let Some(peer) = name.strip_prefix("registration ") {
            let registration = RegistrationReport {
                server: report.down.and_then(|servers| servers.first().copied()),
                has_rejected_call: report.calls > 0,
            };
            self.registrations.insert(peer.to_owned(), registration);
        } else if let Some((node, peer)) = parse_taken(name).filter(|_| report.calls > 0) {
            let by_node = self.taken_over.entry(peer.to_owned()).or_default();
            by_node.insert(node, report.calls);
        } else if let Some((set, _)) = ADDRESS_SETS.iter().find(|(_, known)| *known == name) {
            self.address_sets
                .insert(*set, report.down.unwrap_or_default());
        }
    }
}

fn counter_name(counter: Counter) -> String {
    match counter {
        Counter::Legs(server) => format!("\tcalls {server}"),
        Counter::IncomingLegs(server) => format!("\tplaced {server}"),
        Counter::RoundRobinCalls(route) => format!("\tturn {route}"),
        Counter::Substitution(pair) => {
            format!("\tsubstitute {} {}", pair.preferred, pair.substitute)
        }
    }
}

/// Parses a [`counter_name`] without its tab.
fn parse_counter(name: &str) -> Option<Counter> {
    match name.split_once(' ')? {
        ("calls", server) => server.parse().ok().map(Counter::Legs),
        ("placed", server) => server.parse().ok().map(Counter::IncomingLegs),
        ("turn", route) => route.parse().ok().map(Counter::RoundRobinCalls),
        ("substitute", pair) => {
            let (preferred, substitute) = pair.split_once(' ')?;
            Some(Counter::Substitution(Substitution {
                preferred: preferred.parse().ok()?,
                substitute: substitute.parse().ok()?,
            }))
        }
        _ => None,
    }
}

/// Parses the node and the peer of an entry for calls that were taken over.
fn parse_taken(name: &str) -> Option<(NodeId, &str)> {
    let (node, peer) = name.strip_prefix("taken ")?.split_once(' ')?;
    Some((NodeId(node.parse().ok()?), peer))
}

fn encode_drain(setting: DrainSetting) -> u32 {
    (setting.version << MODE_BITS) | setting.mode as u32
}

fn decode_drain(bits: u32) -> DrainSetting {
    let mode = match bits % (1 << MODE_BITS) {
        0 => DrainMode::Off,
        1 => DrainMode::Drain,
        _ => DrainMode::Move,
    };
    DrainSetting {
        version: bits >> MODE_BITS,
        mode,
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use super::*;

    #[test]
    fn registration_report_round_trips() {
        for (server, has_rejected_call) in [("192.0.2.1:5060".parse().ok(), false), (None, true)] {
            let mut sent = PeerReportMap::default();
            let report = RegistrationReport {
                server,
                has_rejected_call,
            };
            sent.registrations.insert("a trunk".to_owned(), report);

            let mut received = PeerReportMap::default();
            for (name, entry) in sent.to_entries() {
                received.insert_entry(&name, entry);
            }
            assert_eq!(received, sent);
        }
    }

    /// The names and values are those that 0.1.2 gossips.
    #[test]
    fn entries_keep_their_names_and_values() {
        let server: SocketAddr = "[2001:db8::1]:5060".parse().unwrap();
        let counts = [
            ("trunk", 1),
            ("\tcalls [2001:db8::1]:5060", 2),
            ("\tplaced [2001:db8::1]:5060", 3),
            ("\tturn 7", 0),
            ("\tsubstitute 8 9", 5),
        ];
        let sets = [
            "\toverloaded",
            "\tmissed",
            "\tredials",
            "\tstalled",
            "\treplaced",
            "\tclosed",
            "\ttimeouts",
        ];
        let entry = |name: &str, calls, down| {
            let rates = Vec::new();
            (name.to_owned(), PeerReport { calls, rates, down })
        };
        let mut entries = Vec::from(counts.map(|(name, calls)| entry(name, calls, None)));
        entries.extend(sets.map(|name| entry(name, 0, Some(vec![server]))));
        entries.push(entry("\tdrain [2001:db8::1]:5060", 14, None));

        let mut reports = PeerReportMap::default();
        let ignored = [entry("\tunknown", 1, None), entry("idle", 0, None)];
        for (name, report) in entries.iter().chain(&ignored) {
            reports.insert_entry(name, report.clone());
        }

        assert_eq!(reports.to_entries(), entries);
        assert_eq!(reports.count(Counter::Legs(server)), 2);
        assert_eq!(reports.count(Counter::IncomingLegs(server)), 3);
        let drain = reports.drains[&server];
        assert_eq!((drain.version, drain.mode), (3, DrainMode::Move));
    }
}
