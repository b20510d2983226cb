//! The test kit: shards in memory, in virtual time.
//!
//! [`World`] runs the shards. [`B2buaFixture`] and [`ShardFixture`] wrap a world of one shard. A
//! test either plays the UAs itself, with [`request`] and [`response`], or leaves the transactions
//! to `callring-test-ua`, as [`StrictUa`] does.

#![expect(missing_docs, reason = "test fixtures whose names say what they are")]

mod b2bua;
mod connection;
mod dns;
mod links;
mod media;
mod message;
mod node;
mod scripted;
mod shards;
mod strict_ua;
pub mod text;
mod uas;
mod world;

use std::time::Duration;

pub use b2bua::{B2buaFixture, invite_to, route};
pub use connection::{UaConnection, accepted_flow};
pub use dns::Zone;
pub use media::{AudioPath, LineAudio, MediaAddress, MediaEngines, StreamHosts};
pub use message::{Request, Sent, authorization, crlf, request, response};
pub use node::{
    address, cluster_config, link_up, member, member_info, replication, sealer, shard_config,
    udp_flow,
};
pub use scripted::{LOGIN, USERS, users};
pub use strict_ua::StrictUa;
pub use uas::ShardFixture;
pub use world::World;

pub const MS: Duration = Duration::from_millis(1);
pub const SECOND: Duration = Duration::from_secs(1);
pub const URL: &str = "http://192.0.2.5/route";
pub const CALLER: &str = "192.0.2.9:5070";
pub const CALLEE: &str = "192.0.2.20:5080";
pub const OTHER: &str = "192.0.2.30:5090";
pub const OFFER: &str =
    "v=0\r\no=- 1 1 IN IP4 192.0.2.9\r\ns=-\r\nt=0 0\r\nm=audio 4000 RTP/AVP 0\r\n";
pub const ANSWER: &str =
    "v=0\r\no=b 5 1 IN IP4 192.0.2.20\r\ns=-\r\nt=0 0\r\nm=audio 6 RTP/AVP 0\r\n";

/// Checks that `text`, usually a summary of the messages sent, contains all these parts.
#[track_caller]
pub fn assert_has(text: &str, parts: &[&str]) {
    assert!(parts.iter().all(|part| text.contains(part)), "{text}");
}
