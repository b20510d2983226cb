//! Audio as data: samples, the pcap recordings of the media engines, and their mix. This module
//! depends on no call or application state.

pub mod mixdown;
pub mod pcap;
pub mod pcm;
