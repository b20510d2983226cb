//! The media engines (rtpengine), and their control over the ng protocol.
//!
//! `list` follows the configuration. `engines`, `ng`, `health`, `capacity` and `dtmf_path` connect
//! to the engines and monitor them. `session` sends the commands of one call, `dtmf` receives its
//! digits, and `statistics` reads its counters.

pub(crate) mod bencode;
mod capacity;
pub mod config;
pub(crate) mod dtmf;
pub(crate) mod dtmf_path;
mod dtmf_receipt;
mod engines;
mod feeds;
pub(crate) mod health;
mod list;
pub mod metrics;
pub(crate) mod ng;
mod orphan_cleanup;
pub(crate) mod resolve;
pub(crate) mod rollover;
pub(crate) mod sdp;
pub(crate) mod segment_path;
mod session;
pub(crate) mod statistics;

use std::hash::Hasher as _;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use siphasher::sip::SipHasher24;

pub use self::capacity::Capacity;
pub use self::dtmf_path::DtmfFault;
pub use self::engines::{Drain, Engine, EngineConfig, EngineId, EngineReport, Engines};
pub use self::list::EngineUpdate;
pub use self::session::{EngineSession, MediaError};

/// The discard port, for SDP that needs an address. 0.0.0.0 would mean hold.
pub(crate) const DISCARD_ADDR: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 9);

/// Returns a hash that is the same on every member and in every release.
pub(crate) fn hash(parts: &[&[u8]]) -> u64 {
    let mut hash = SipHasher24::new_with_keys(0, 0);
    for part in parts {
        hash.write(part);
        hash.write_u8(0);
    }

    hash.finish()
}
