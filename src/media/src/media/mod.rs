//! Media. Engines (rtpengine) exchange RTP with the endpoints, and this module controls them over
//! the ng protocol. In `stream`, a node exchanges RTP with an engine.
//!
//! - `engines`, `ng`, `health` and `capacity` connect to the engines and monitor them.
//! - `task` executes one media operation of a call, which is called a *step*. `memo` is the state
//!   between steps, and `session` sends the commands of one.
//! - `lines` manages one audio connection (*line*) for each UA of a call that plays or collects
//!   audio. `relay` serves calls that only pass their media through an engine.

pub mod admin;
mod bencode;
mod capacity;
pub mod config;
mod dtmf;
mod dtmf_receipt;
mod dtmf_sender;
mod engines;
mod health;
mod hop;
mod inactivity;
mod line_table;
mod lines;
mod memo;
pub mod metrics;
mod ng;
mod orphan_cleanup;
pub mod preflight;
pub mod prompt;
mod prompt_copy;
mod recording;
mod relay;
mod resolve;
mod rollover;
mod sdp;
mod session;
mod silence;
pub mod stream;
mod task;
mod transcription;

use std::hash::Hasher as _;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use siphasher::sip::SipHasher24;

use crate::util::locked;

pub use self::capacity::Capacity;
pub use self::engines::{Drain, Engine, EngineConfig, EngineId, EngineReport, Engines};
pub use self::session::{EngineSession, MediaError};
pub use self::task::add_media_tasks;
pub use self::task::with_media_tasks;

/// The discard port, for SDP that needs an address. 0.0.0.0 would mean hold.
const DISCARD_ADDR: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 9);

/// Returns a hash that is the same on every member and in every release.
fn hash(parts: &[&[u8]]) -> u64 {
    let mut hash = SipHasher24::new_with_keys(0, 0);
    for part in parts {
        hash.write(part);
        hash.write_u8(0);
    }

    hash.finish()
}
