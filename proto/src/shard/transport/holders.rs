//! Tracks which member holds each virtual IP, from what the members gossip (SIP.md S6.1).

use std::net::IpAddr;

use callring_base::ids::NodeId;
use callring_base::time::{Duration, Instant};
use callring_cluster::view::{MemberInfo, SharedIp, View};

use crate::shard::config::Listener;

/// How long an address that no member reports is taken to be on its way to the next holder. A trunk
/// may admit only that address, and a retransmission will reach it from there.
const MOVE_TIME: Duration = Duration::from_secs(3);

/// How long a member in contact with the others waits for a holder before it registers or pings
/// from its own address. It covers the first election of `callring vip` or of keepalived, and the
/// gossip after a heal.
const ELECTION_TIME: Duration = Duration::from_secs(5);

/// Whether the absence of a holder may be trusted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Vacancy {
    /// The wait has not begun, or the address has a holder.
    Unproven,
    /// No member reports the address, which counts from this time on.
    Until(Instant),
    /// No member has reported the address for [`ELECTION_TIME`], nor since.
    Confirmed,
}

/// The reports about one address of cluster scope.
#[derive(Debug)]
struct AddressReports {
    address: IpAddr,
    is_declared_virtual: bool,
    /// The URLs that this node's listeners on the address advertise.
    urls: Vec<String>,
    /// The live members that report holding the address, in the order in which they began to. A
    /// holder that has failed stays here until it is declared down.
    holders: Vec<NodeId>,
    /// The live members that listen on the address without holding it.
    backups: Vec<NodeId>,
    /// The last holder and the end of [`MOVE_TIME`], while the address is between two holders.
    previous: Option<(NodeId, Instant)>,
    vacancy: Vacancy,
    /// Whether several hosts hold the address by design.
    is_anycast: bool,
    /// Whether a live member advertises one of `urls` without reporting on the address. It runs
    /// release 0.1.2, or it listens on an address of its own, as it does behind DNS SRV.
    is_incomplete: bool,
}

impl AddressReports {
    fn update(&mut self, view: &View) {
        let address = self.address;
        let reporting = |is_held| -> Vec<NodeId> {
            let report = SharedIp { address, is_held };
            view.live()
                .filter(|info| info.meta.shared_ips.contains(&report))
                .map(|info| info.id.node)
                .collect()
        };

        let holders = reporting(true);
        self.holders.retain(|node| holders.contains(node));
        self.is_anycast &= self.holders.len() > 1;
        for node in holders {
            if !self.holders.contains(&node) {
                // A virtual IP moves from one holder to a backup.
                let has_moved = self.holders.len() == 1 && self.backups.contains(&node);
                self.is_anycast |=
                    !(self.is_declared_virtual || self.holders.is_empty() || has_moved);
                self.holders.push(node);
            }
        }
        self.backups = reporting(false);

        let omits_address = |info: &MemberInfo| {
            let is_ours = |url: &str| self.urls.iter().any(|own| own == url);
            let mut reports = info.meta.shared_ips.iter();
            info.meta.sip.iter().any(|url| is_ours(url))
                && reports.all(|report| report.address != address)
        };
        self.is_incomplete = view.live().any(omits_address);
    }

    fn reported_holder(&self) -> Holder {
        match self.holders.last() {
            _ if self.is_anycast || self.is_incomplete => Holder::Unknown,
            None => Holder::None,
            Some(node) => Holder::One(*node),
        }
    }

    fn holder(&self) -> Holder {
        let previous = self.previous.map(|(node, _)| Holder::One(node));
        previous.unwrap_or_else(|| self.reported_holder())
    }
}

/// The hosts that have an address of cluster scope.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Holder {
    /// No live member reports the address.
    None,
    /// The member that has most recently received the address. It may have failed, or have
    /// released the address a moment ago.
    One(NodeId),
    /// The reports do not show a virtual IP, so requests leave as they would without one.
    Unknown,
}

/// The holders of the addresses of cluster scope on which this node listens.
#[derive(Debug)]
pub(crate) struct Holders {
    addresses: Vec<AddressReports>,
    changes: u64,
}

impl Holders {
    pub(super) fn new(listeners: &[Listener]) -> Self {
        let mut addresses: Vec<AddressReports> = Vec::new();
        for listener in listeners {
            let Some(shared) = &listener.shared else {
                continue;
            };

            let url = format!("{}://{}", listener.transport.uri_name(), listener.advertise);
            let mut known = addresses.iter_mut();
            match known.find(|known| known.address == shared.ip) {
                Some(known) => known.urls.push(url),
                None => addresses.push(AddressReports {
                    address: shared.ip,
                    is_declared_virtual: shared.is_declared_virtual,
                    urls: vec![url],
                    holders: Vec::new(),
                    backups: Vec::new(),
                    previous: None,
                    vacancy: Vacancy::Unproven,
                    is_anycast: false,
                    is_incomplete: false,
                }),
            }
        }

        Self {
            addresses,
            changes: 0,
        }
    }

    pub(super) fn on_view(&mut self, view: &View, now: Instant) {
        for reports in &mut self.addresses {
            let before = reports.reported_holder();
            reports.update(view);
            let after = reports.reported_holder();
            if after == before {
                continue;
            }

            self.changes += 1;
            reports.vacancy = Vacancy::Unproven;
            reports.previous = match (before, after) {
                (Holder::One(node), Holder::None) => Some((node, now + MOVE_TIME)),
                _ => None,
            };
        }
    }

    /// Stops waiting for the next holder of an address once [`MOVE_TIME`] has passed. That affects
    /// only later requests, so it needs no timer.
    pub(crate) fn expire(&mut self, now: Instant) {
        for reports in &mut self.addresses {
            reports.previous.take_if(|(_, until)| *until <= now);
        }
    }

    /// Advances the wait for the holder of each address that no member reports. The wait starts
    /// again if this member `may_miss_reports`.
    pub(crate) fn await_election(&mut self, may_miss_reports: impl Fn() -> bool, now: Instant) {
        let is_vacant = |reports: &&mut AddressReports| reports.reported_holder() == Holder::None;
        for reports in self.addresses.iter_mut().filter(is_vacant) {
            reports.vacancy = match reports.vacancy {
                Vacancy::Confirmed => Vacancy::Confirmed,
                Vacancy::Until(until) if !may_miss_reports() => {
                    if until <= now {
                        Vacancy::Confirmed
                    } else {
                        Vacancy::Until(until)
                    }
                }
                Vacancy::Unproven | Vacancy::Until(_) => Vacancy::Until(now + ELECTION_TIME),
            };
        }
    }

    /// Returns whether an address may have a holder that this member does not know yet.
    pub(crate) fn is_holder_awaited(&self) -> bool {
        self.addresses.iter().any(|reports| {
            reports.holder() == Holder::None && reports.vacancy != Vacancy::Confirmed
        })
    }

    /// Returns when [`Self::await_election`] is next due.
    pub(crate) fn election_deadline(&self) -> Option<Instant> {
        let deadline = |reports: &AddressReports| match reports.vacancy {
            Vacancy::Until(until) => Some(until),
            Vacancy::Unproven if reports.reported_holder() == Holder::None => Some(Instant::START),
            Vacancy::Unproven | Vacancy::Confirmed => None,
        };
        self.addresses.iter().filter_map(deadline).min()
    }

    /// Returns whether this node listens on no such address.
    pub(super) fn is_empty(&self) -> bool {
        self.addresses.is_empty()
    }

    pub(super) fn of(&self, address: IpAddr) -> Holder {
        let mut addresses = self.addresses.iter();
        let reports = addresses.find(|reports| reports.address == address);
        reports.map_or(Holder::None, AddressReports::holder)
    }

    /// Returns whether `node` still reports an address that has moved to another member, as a
    /// holder that has failed does.
    pub(crate) fn is_displaced(&self, node: NodeId) -> bool {
        self.addresses.iter().any(|reports| {
            let has_other_holder = matches!(reports.holder(), Holder::One(other) if other != node);
            has_other_holder && reports.holders.contains(&node)
        })
    }

    /// Returns how often an address has gained, changed or lost its holder.
    pub(crate) fn changes(&self) -> u64 {
        self.changes
    }
}

#[cfg(test)]
mod tests {
    use callring_base::flow::Transport;
    use callring_base::ids::MemberId;
    use callring_cluster::view::{MemberState, Metadata};

    use super::*;
    use crate::shard::config::{Scope, SharedAddress};

    fn node(index: usize) -> NodeId {
        NodeId::of(&format!("n{index}"))
    }

    /// Returns the holder after three members have begun to report the address, one by one, and
    /// none has reported its release yet.
    fn holder_after_two_moves(is_declared_virtual: bool) -> Holder {
        let address = IpAddr::from([192, 0, 2, 10]);
        let mut holders = Holders::new(&[Listener {
            transport: Transport::Udp,
            advertise: "192.0.2.10:5060".into(),
            scope: Scope::Cluster,
            shared: Some(SharedAddress {
                ip: address,
                is_declared_virtual,
                routes: Vec::new(),
            }),
        }]);

        for latest in 0..3 {
            let member = |index| MemberInfo {
                id: MemberId {
                    node: node(index),
                    ..MemberId::default()
                },
                name: format!("n{index}").into(),
                state: MemberState::Alive,
                cluster_addr: "192.0.2.1:7060".parse().unwrap(),
                meta: Metadata {
                    shared_ips: vec![SharedIp {
                        address,
                        is_held: index <= latest,
                    }],
                    ..Metadata::default()
                },
                known: true,
            };
            let view = View::new(1, member(0).id, (0..3).map(member).collect());
            holders.on_view(&view, Instant::START);
        }
        holders.of(address)
    }

    #[test]
    fn declared_virtual_ip_is_never_taken_for_anycast() {
        assert_eq!(holder_after_two_moves(true), Holder::One(node(2)));
        assert_eq!(holder_after_two_moves(false), Holder::Unknown);
    }
}
