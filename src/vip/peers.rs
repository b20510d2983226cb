//! The hosts to which keepalived sends its advertisements.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Instant;

use super::protocol::Report;

/// This many peers are kept although the node no longer reports them. Such a host may only be cut
/// off from the cluster, and would take the address if it received no advertisements. The number is
/// limited because the packets for a host that is off wait in keepalived's send buffer.
const FORMER_PEERS_MAX: usize = 4;

#[derive(Default)]
pub(super) struct Peers {
    by_name: BTreeMap<String, Peer>,
}

struct Peer {
    address: IpAddr,
    reported_at: Instant,
}

impl Peers {
    /// Adds the peers of `report`, and returns the addresses of all peers of the host `own`.
    pub(super) fn update(
        &mut self,
        report: &Report,
        own: IpAddr,
        now: Instant,
    ) -> BTreeSet<IpAddr> {
        for (name, &address) in &report.peers {
            let peer = Peer {
                address,
                reported_at: now,
            };
            self.by_name.insert(name.clone(), peer);
        }

        while self.by_name.len() > report.peers.len() + FORMER_PEERS_MAX {
            let oldest = self.by_name.iter().min_by_key(|(_, peer)| peer.reported_at);
            let name = oldest.expect("the map is not empty").0.clone();
            self.by_name.remove(&name);
        }

        let mut addresses = BTreeSet::from_iter(self.by_name.values().map(|peer| peer.address));
        if addresses.is_empty() {
            // Without any peer, keepalived uses multicast and ignores the holder's unicast.
            addresses.extend(&report.awaited);
        }
        addresses.retain(|address| *address != own && address.is_ipv4() == own.is_ipv4());
        addresses
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn address(number: u8) -> IpAddr {
        IpAddr::from([10, 0, 0, number])
    }

    #[test]
    fn latest_former_peers_are_kept_without_a_time_limit() {
        let (mut peers, mut now) = (Peers::default(), Instant::now());
        let mut addresses = BTreeSet::new();
        for number in 2..=9 {
            let report = Report {
                peers: [(format!("n{number}"), address(number))].into(),
                ..Report::default()
            };
            now += Duration::from_secs(86_400);
            addresses = peers.update(&report, address(1), now);
        }
        assert_eq!(addresses, (5..=9).map(address).collect());
    }

    #[test]
    fn awaited_members_stand_in_for_unknown_peers() {
        let report = Report {
            awaited: vec![address(2), "fd00::3".parse().unwrap()],
            ..Report::default()
        };
        let addresses = Peers::default().update(&report, address(1), Instant::now());
        assert_eq!(addresses, [address(2)].into());
    }
}
