//! Audio as data: samples, the engines' recordings, and their mix. It knows no call or application.

pub(crate) mod mixdown;
pub(crate) mod pcap;
pub mod pcm;
