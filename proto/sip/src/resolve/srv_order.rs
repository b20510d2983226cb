//! Orders SRV records by priority and weight (RFC 2782), and limits the number of addresses per
//! host.

use callring_base::sort::DynSort as _;
use rand::RngExt as _;

use callring_base::dns::Srv;
use callring_base::limits::TARGETS_MAX;
use callring_base::rng::Rng;

/// Sorts SRV records by ascending priority, and by weighted random selection within a priority (RFC
/// 2782).
pub(super) fn order_servers(records: &[Srv], rng: &mut Rng) -> Vec<Srv> {
    let mut remaining: Vec<&Srv> = records.iter().collect();
    // Records with weight 0 come first in each group, which gives them a small chance.
    remaining.dyn_sort_by_key(|srv| (srv.priority, srv.weight != 0));

    let mut ordered = Vec::with_capacity(remaining.len());
    while let Some(priority) = remaining.first().map(|srv| srv.priority) {
        // Draw one record from the lowest remaining priority: the first whose running sum of
        // weights reaches a random number.
        let group = || {
            remaining
                .iter()
                .take_while(move |srv| srv.priority == priority)
        };
        let sum = group().fold(0_u32, |sum, srv| sum.saturating_add(srv.weight.into()));
        let random = rng.random_range(0..=sum);

        let mut running = 0_u32;
        let index = group().position(|srv| {
            running = running.saturating_add(srv.weight.into());
            running >= random
        });
        ordered.push(remaining.remove(index.unwrap_or_default()).clone());
    }
    ordered
}

/// Shuffles `items` uniformly.
pub(super) fn shuffle<T>(items: &mut [T], rng: &mut Rng) {
    for end in (1..items.len()).rev() {
        items.swap(end, rng.random_range(0..=end));
    }
}

/// Drops addresses from the host with the most (the last such host first) until at most
/// `TARGETS_MAX` remain. A second host is a better fallback than the first host's ninth address.
pub(super) fn limit_addresses<T>(hosts: &mut [Vec<T>]) {
    while hosts.iter().map(Vec::len).fold(0, usize::saturating_add) > TARGETS_MAX {
        if let Some(largest) = hosts.iter_mut().max_by_key(|addresses| addresses.len()) {
            largest.pop();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use callring_base::dns::Name;
    use callring_base::rng::from_seed;

    fn srv(priority: u16, weight: u16, name: &str) -> Srv {
        Srv {
            priority,
            weight,
            port: 5060,
            target: Name::read(name).unwrap(),
        }
    }

    #[test]
    fn selection_follows_srv_weights() {
        let records = [
            srv(1, 1, "a"),
            srv(1, 3, "b"),
            srv(1, 0, "c"),
            srv(0, 0, "z"),
        ];
        let mut rng = from_seed([7; 32]);
        let mut firsts = [0_u32; 3];
        for _ in 0..10_000 {
            let ordered = order_servers(&records, &mut rng);
            assert_eq!(ordered.len(), 4);
            assert_eq!(ordered[0].target.as_str(), "z", "the lower priority");
            let first = ordered[1].target.as_str();
            firsts[["a", "b", "c"]
                .iter()
                .position(|name| *name == first)
                .unwrap()] += 1;
        }
        // Of the five values 0 to 4, the first selects c, the second a, and the rest b.
        assert!(firsts[0].abs_diff(2_000) < 200, "{firsts:?}");
        assert!(firsts[1].abs_diff(6_000) < 200, "{firsts:?}");
        assert!(firsts[2].abs_diff(2_000) < 200, "{firsts:?}");
    }

    #[test]
    fn address_limit_keeps_every_host() {
        let mut hosts = vec![vec![0; 16], vec![0; 1], vec![0; 4]];
        limit_addresses(&mut hosts);
        let lengths: Vec<usize> = hosts.iter().map(Vec::len).collect();
        assert_eq!(lengths, [4, 1, 3]);
        limit_addresses(&mut hosts[..0]);
    }
}
