//! Reads a `[[peer]]` table, without validating it.

use callring_runtime::config_reader::keys::GivenValues;
use callring_runtime::config_reader::{NOT_YET, Section, Sourced};

use super::keys;

/// A `[[peer]]` as written.
pub(super) type RawPeer = Sourced<GivenValues>;

pub(super) fn read_peer(mut peer: Section<'_, '_>) -> RawPeer {
    let mut raw = Sourced::new(GivenValues::default(), peer.place());
    raw.value.read(keys::peer::KEYS, &mut peer);
    peer.reject(&["tls"], NOT_YET);
    peer.finish();
    raw
}
