//! Audio as data: samples, the pcap recordings of the media engines, and their mix. This module
//! depends on no call or application state.

pub(crate) mod mixdown;
pub(crate) mod pcap;
pub mod pcm;
