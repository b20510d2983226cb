//! The test kit: shards in memory, in virtual time.
//!
//! [`World`] runs the shards. The module [`testing`] adds endpoints and failover to it, and users
//! know it as `callring::testing`.
//!
//! The feature `fixtures` adds what only callring's own tests use. `B2buaFixture` and
//! `ShardFixture` wrap a world of one shard. Such a test either plays the UAs itself, with
//! `request` and `response`, or leaves the transactions to `callring-test-ua`, as `StrictUa` does.

#![expect(missing_docs, reason = "test fixtures whose names say what they are")]

#[cfg(feature = "fixtures")]
mod b2bua;
#[cfg(feature = "fixtures")]
mod connection;
mod dns;
mod links;
#[cfg(feature = "fixtures")]
mod media;
#[cfg(feature = "fixtures")]
mod message;
mod node;
#[cfg(feature = "fixtures")]
mod scripted;
mod shards;
#[cfg(feature = "fixtures")]
mod strict_ua;
#[warn(missing_docs)]
pub mod testing;
#[cfg(feature = "fixtures")]
pub mod text;
#[cfg(feature = "fixtures")]
mod uas;
mod world;

use std::time::Duration;

pub use dns::Zone;
pub use node::{
    address, link_up, member, member_info, replication, sealer, shard_config, udp_flow,
};
pub use world::{Sent, World};
#[cfg(feature = "fixtures")]
pub use {
    b2bua::{B2buaFixture, invite_to, route},
    connection::{UaConnection, accepted_flow},
    media::{AudioPath, LineAudio, MediaAddress, MediaEngines, StreamHosts},
    message::{ANSWER, CALLEE, CALLER, OFFER, OTHER, URL},
    message::{Request, authorization, crlf, request, response},
    scripted::{LOGIN, USERS, VIRTUAL_IP, cluster_config, users},
    strict_ua::StrictUa,
    text::assert_has,
    uas::ShardFixture,
};

pub const MS: Duration = Duration::from_millis(1);
pub const SECOND: Duration = Duration::from_secs(1);
