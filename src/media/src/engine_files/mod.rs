//! Recordings in an engine's `--recording-dir`, which all members mount. Release 0.1 knows no other
//! kind, so calls and rooms use these files while a member runs it, and keep them to their end.
//!
//! Nothing else reads that directory. Once upgrades from 0.1 are no longer supported, this module
//! can be deleted, with `remote::uploads` in `callring-apps` and `audio::pcap` in
//! `callring-webhooks`.

pub(crate) mod pcap;
pub(crate) mod rooms;
pub(crate) mod silence;
pub(crate) mod upload;
