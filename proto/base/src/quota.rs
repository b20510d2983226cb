//! Per-node and per-source quotas, source networks and bans. docs/security.md explains their
//! purpose.

use std::fmt;
use std::net::{IpAddr, Ipv6Addr};
use std::str::FromStr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The source addresses from which in-dialog requests are accepted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SourcePinning {
    /// The IP address that the call came from, or another one once that address has gone silent.
    Source,
    /// Any address.
    None,
}

/// The resource quotas of a node. Large call limits are divided evenly among its shards.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Quotas {
    /// The maximum number of calls on the node; further calls get 503. `None` leaves only the
    /// memory limit.
    pub calls: Option<u32>,
    /// The maximum number of calls per source that is not a peer. `None` means
    /// [`Quotas::CALLS_PER_SOURCE`], with no limit for loopback.
    pub calls_per_source: Option<u32>,
    /// The maximum number of calls that continue without any leg, such as those that wait for a
    /// timer. At this limit, new calls of an application that allows such calls get 503.
    pub legless_calls: u32,
    /// The maximum size of an SDP body in bytes. Larger ones get 413.
    pub sdp_bytes: usize,
    /// The memory limit of the process in MiB. `None` means most of the machine's or cgroup's
    /// memory.
    pub memory_mb: Option<u32>,
    /// How long a source is banned if it keeps sending despite rejections; zero disables this.
    /// `None` means [`Quotas::BAN`], with loopback exempt.
    pub ban: Option<Duration>,
    /// Lower-case User-Agent substrings of scanners. A matching out-of-dialog request is dropped
    /// unless it comes from a peer.
    pub scanners: Vec<String>,
    /// The indices of the listeners with [`SourcePinning::None`].
    pub unpinned: Vec<usize>,
    /// The [`SourcePinning`] of peers, by name. Other peers may send from any of their addresses.
    pub pins: Vec<(String, SourcePinning)>,
    /// The requests per second that an unknown source may send through callring to a server, such
    /// as a PBX, that does the authentication in callring's place.
    pub unverified_per_s: u32,
}

impl Quotas {
    /// The default limit on calls per source, enough for a large office.
    pub const CALLS_PER_SOURCE: u32 = 2_000;
    /// The default ban duration. It is short because UDP source addresses can be spoofed.
    pub const BAN: Duration = Duration::from_mins(1);
    /// The maximum duration of any ban.
    pub const BAN_MAX: Duration = Duration::from_hours(30 * 24);
}

impl Default for Quotas {
    fn default() -> Self {
        Self {
            calls: None,
            calls_per_source: None,
            legless_calls: 100_000,
            sdp_bytes: 16 * 1_024, // twice what a browser offers with video
            memory_mb: None,
            ban: None,
            scanners: Vec::new(),
            unpinned: Vec::new(),
            pins: Vec::new(),
            unverified_per_s: 100,
        }
    }
}

/// An IPv4 or IPv6 network, written as `192.0.2.9`, `192.0.2.0/24` or `2001:db8::/64`.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Net {
    /// The prefix length out of 128 bits. IPv4 addresses are stored IPv4-mapped.
    length: u8,
    octets: [u8; 16],
}

/// The prefix length of an IPv4-mapped IPv6 address.
pub const IPV4_MAPPED_PREFIX: u8 = 96;

impl Net {
    /// The source that an address counts as: the address itself for IPv4, its /64 for IPv6.
    #[must_use]
    pub fn source(address: IpAddr) -> Self {
        let is_single_host = address.to_canonical().is_ipv4() || address.is_loopback();
        Self::around(address, if is_single_host { 128 } else { 64 })
    }

    /// Returns the network of `address` with this prefix length, which is out of 128 bits.
    #[doc(hidden)]
    pub fn around(address: IpAddr, length: u8) -> Self {
        let address = match address {
            IpAddr::V4(address) => address.to_ipv6_mapped(),
            IpAddr::V6(address) => address,
        };
        let host_mask = u128::MAX.checked_shr(length.into()).unwrap_or(0);
        let octets = (address.to_bits() & !host_mask).to_be_bytes();
        Self { length, octets }
    }

    fn parse(text: &str) -> Option<Self> {
        let Some((address, length)) = text.split_once('/') else {
            return text.parse().ok().map(Self::source);
        };
        let address: IpAddr = address.parse().ok()?;
        let length: u8 = length.parse().ok()?;

        let mapped_length = length.checked_add(if address.is_ipv4() {
            IPV4_MAPPED_PREFIX
        } else {
            0
        })?;
        if length < 8 || mapped_length > 128 {
            return None;
        }
        Some(Self::around(address, mapped_length))
    }

    /// Whether this network contains all of `other`.
    #[must_use]
    pub fn contains(self, other: Self) -> bool {
        self.length <= other.length && self == Self::around(other.octets.into(), self.length)
    }

    #[doc(hidden)]
    pub const fn bits(self) -> u128 {
        u128::from_be_bytes(self.octets)
    }

    #[doc(hidden)]
    pub const fn length(self) -> u8 {
        self.length
    }
}

impl fmt::Display for Net {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (Ipv6Addr::from(self.octets).to_canonical(), self.length) {
            (address, 128) => write!(f, "{address}"),
            (IpAddr::V4(address), length) => {
                write!(f, "{address}/{}", length.saturating_sub(IPV4_MAPPED_PREFIX))
            }
            (address, length) => write!(f, "{address}/{length}"),
        }
    }
}

/// The error for a string that is not a valid [`Net`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{0:?} is not a valid source: expected an IP address, or a network with a prefix length of at \
     least 8, e.g. 192.0.2.9 or 2001:db8::/48"
)]
pub struct BadNet(String);

impl FromStr for Net {
    type Err = BadNet;

    fn from_str(text: &str) -> Result<Self, BadNet> {
        Self::parse(text).ok_or_else(|| BadNet(text.chars().take(64).collect()))
    }
}

/// A ban or its removal, as exchanged between shards.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ban {
    /// The banned network.
    pub net: Net,
    /// Of two entries for the same network, the higher version wins.
    pub version: u32,
    /// The reason for the ban, or that it was lifted.
    #[serde(rename = "word")]
    pub status: BanStatus,
    /// The remaining duration in milliseconds.
    pub left_ms: u32,
}

/// The reason for a ban, or its removal. At equal versions, the later variant wins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum BanStatus {
    /// The source kept sending despite rejections.
    Flood,
    /// An operator lifted the ban.
    Lifted,
    /// An operator imposed the ban.
    Operator,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn network_is_displayed_in_canonical_form() {
        for (text, want) in [
            ("192.0.2.9", Some("192.0.2.9")),
            ("::ffff:192.0.2.9", Some("192.0.2.9")),
            ("192.0.2.9/24", Some("192.0.2.0/24")),
            ("2001:db8::9", Some("2001:db8::/64")),
            ("2001:db8:1:2::9/48", Some("2001:db8:1::/48")),
            ("::1", Some("::1")),
            ("0.0.0.0/0", None),
            ("192.0.2.9/33", None),
            ("192.0.2.9/250", None),
            ("example.com", None),
        ] {
            let read = text.parse::<Net>().ok().map(|net| net.to_string());
            assert_eq!(read.as_deref(), want, "{text}");
        }
    }
}
