//! Which part reads the states of which kind of names, for the cluster room (NAMES.md N3).

use bytes::Bytes;

use super::periodic::Progresses;
use super::registrar::Registrations;
use super::shared::Cells;
use callring_base::ids::{SHARED, TASK};
use callring_cluster::names::{Aged, Kinds};

/// Every kind of names.
#[derive(Debug)]
pub(super) struct AllKinds;

fn reader(kind: u8) -> &'static dyn Kinds {
    match kind {
        TASK => &Progresses,
        SHARED => &Cells,
        _ => &Registrations,
    }
}

impl Kinds for AllKinds {
    fn join(&self, kind: u8, one: Aged<'_>, other: Aged<'_>) -> Bytes {
        reader(kind).join(kind, one, other)
    }
    fn has_all(&self, kind: u8, one: Aged<'_>, other: Aged<'_>) -> bool {
        reader(kind).has_all(kind, one, other)
    }
    fn inherit(&self, kind: u8, state: Aged<'_>) -> Bytes {
        reader(kind).inherit(kind, state)
    }
    fn lasts_ms(&self, kind: u8, state: &[u8]) -> u32 {
        reader(kind).lasts_ms(kind, state)
    }
}
