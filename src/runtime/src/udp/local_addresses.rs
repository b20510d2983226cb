//! Numbers the local addresses of wildcard listeners, so that responses are sent from the address
//! that their request arrived at (SIP.md S1.3). A `Flow`, which describes the path to an endpoint,
//! stores that number in its `listener` field.
//!
//! A number is the listener's index plus a multiple of the listener count, so the index is its
//! remainder. The multiple is derived from a hash of the address, so an address usually gets the
//! same number after a restart. A listener's virtual IP has the index itself as its number, so that
//! requests leave from it.

use std::hash::{Hash as _, Hasher as _};
use std::net::IpAddr;
use std::sync::RwLock;

use siphasher::sip::SipHasher13;

use crate::util::{read_locked, write_locked};

/// The maximum number of addresses per listener. For any others, the kernel chooses the source
/// address.
const SLOTS: usize = 256;

/// The table of numbered local addresses, shared by all shards of a node.
#[derive(Debug)]
pub(crate) struct LocalAddresses {
    listeners: u16,
    /// The virtual IP of each wildcard listener that has one, by index.
    virtual_ips: Vec<Option<IpAddr>>,
    /// One hash table of [`SLOTS`] addresses per listener, with linear probing. It stays empty
    /// until the listener's first address. The slot with index `n` gives the multiple `n + 1`,
    /// because the multiple 0 is the plain listener index.
    rows: RwLock<Vec<Vec<Option<IpAddr>>>>,
}

impl LocalAddresses {
    /// Creates an empty table for the given number of listeners.
    pub(crate) fn new(listeners: u16) -> Self {
        let rows = vec![Vec::new(); usize::from(listeners)];
        Self {
            listeners,
            virtual_ips: Vec::new(),
            rows: RwLock::new(rows),
        }
    }

    /// Sets the listeners' virtual IPs, by index.
    pub(crate) fn with_virtual_ips(self, virtual_ips: Vec<Option<IpAddr>>) -> Self {
        Self {
            virtual_ips,
            ..self
        }
    }

    /// Returns the virtual IP that has this number.
    fn virtual_ip(&self, number: u16) -> Option<IpAddr> {
        *self.virtual_ips.get(usize::from(number))?
    }

    /// Returns the number of `local` on this listener, or the listener's index if the table is
    /// full.
    pub(crate) fn number(&self, listener: u16, local: IpAddr) -> u16 {
        if self.virtual_ip(listener) == Some(local) {
            return listener;
        }

        let number = |slot| self.number_of_slot(listener, slot).unwrap_or(listener);
        let rows = read_locked(&self.rows);
        if let Some(slot) = rows
            .get(usize::from(listener))
            .and_then(|row| find(row, local))
        {
            return number(slot);
        }
        drop(rows);

        let mut rows = write_locked(&self.rows);
        let Some(row) = rows.get_mut(usize::from(listener)) else {
            return listener;
        };
        row.resize(SLOTS, None);

        // Another shard may have added the address since the read lock was released.
        let free = probe(local).find(|slot| row[*slot].is_none_or(|stored| stored == local));
        let Some(slot) = free else {
            return listener;
        };
        row[slot] = Some(local);
        number(slot)
    }

    /// The listener that a number belongs to.
    pub(crate) fn listener(&self, number: u16) -> u16 {
        number.checked_rem(self.listeners).unwrap_or_default()
    }

    /// Returns the address for a number. Returns `None` for the index of a listener without a
    /// virtual IP, and for a number that only an earlier run of this node assigned.
    pub(crate) fn address(&self, number: u16) -> Option<IpAddr> {
        let Some(slot) = number.checked_div(self.listeners)?.checked_sub(1) else {
            return self.virtual_ip(number);
        };
        let rows = read_locked(&self.rows);
        let row = rows.get(usize::from(self.listener(number)))?;
        *row.get(usize::from(slot))?
    }

    fn number_of_slot(&self, listener: u16, slot: usize) -> Option<u16> {
        let multiple = u16::try_from(slot).ok()?.checked_add(1)?;
        self.listeners.checked_mul(multiple)?.checked_add(listener)
    }
}

/// Linear probing: yields every slot once, starting at the address's hash.
fn probe(local: IpAddr) -> impl Iterator<Item = usize> {
    let mut hasher = SipHasher13::new_with_keys(0, 0);
    local.hash(&mut hasher);
    let slots = SLOTS as u64;
    let first = usize::try_from(hasher.finish() % slots).expect("it is less than a usize");
    (first..SLOTS).chain(0..first)
}

/// Returns the slot that holds `local`. Nothing is ever removed, so an empty slot ends the search.
fn find(row: &[Option<IpAddr>], local: IpAddr) -> Option<usize> {
    if row.is_empty() {
        return None;
    }
    let address_in = |slot: &usize| row.get(*slot).copied().flatten();
    probe(local)
        .take_while(|slot| address_in(slot).is_some())
        .find(|slot| address_in(slot) == Some(local))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::net::Ipv4Addr;

    use super::*;

    fn address(n: u32) -> IpAddr {
        Ipv4Addr::from(0x0a00_0000 + n).into()
    }

    /// Each address gets a unique number that maps back to its listener and address, until the
    /// table is full.
    #[test]
    fn numbers_name_listener_and_address() {
        let addresses = LocalAddresses::new(3);
        let mut seen = BTreeSet::new();
        for listener in 0..3 {
            for n in 0..256 {
                let number = addresses.number(listener, address(n));
                assert!(number >= 3 && seen.insert(number), "{listener} {n}");
                assert_eq!(addresses.number(listener, address(n)), number);
                assert_eq!(addresses.listener(number), listener);
                assert_eq!(addresses.address(number), Some(address(n)));
            }
            assert_eq!(addresses.number(listener, address(256)), listener);
            assert_eq!(addresses.address(listener), None);
        }
    }

    /// Numbers do not depend on the order in which addresses are seen. An unassigned number still
    /// identifies its listener.
    #[test]
    fn numbers_are_stable_across_restarts() {
        let (first_run, second_run) = (LocalAddresses::new(2), LocalAddresses::new(2));
        let before: Vec<u16> = (0..3).map(|n| first_run.number(1, address(n))).collect();
        assert_eq!(second_run.address(before[0]), None);
        assert_eq!(second_run.listener(before[0]), 1);
        let mut after: Vec<u16> = (0..3)
            .rev()
            .map(|n| second_run.number(1, address(n)))
            .collect();
        after.reverse();
        assert_eq!(before, after);
    }

    /// If the number would overflow, the listener's own index is used.
    #[test]
    fn numbers_do_not_overflow() {
        let addresses = LocalAddresses::new(u16::MAX);
        assert_eq!(addresses.number(7, address(1)), 7);
        assert_eq!(LocalAddresses::new(0).listener(5), 0);
    }
}
