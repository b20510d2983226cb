//! DNS names, queries and records as plain data, independent of the wire format.

use std::cmp::Ordering;
use std::fmt;
use std::hash::{Hash, Hasher};
use std::net::IpAddr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

/// Implements equality, order and hashing by the result of the type's method `identity`.
macro_rules! compare_by_identity {
    ($type:ty) => {
        impl PartialEq for $type {
            fn eq(&self, other: &Self) -> bool {
                self.identity() == other.identity()
            }
        }
        impl Eq for $type {}
        impl PartialOrd for $type {
            fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
                Some(self.cmp(other))
            }
        }
        impl Ord for $type {
            fn cmp(&self, other: &Self) -> Ordering {
                self.identity().cmp(&other.identity())
            }
        }
        impl Hash for $type {
            fn hash<H: Hasher>(&self, state: &mut H) {
                self.identity().hash(state);
            }
        }
    };
}
compare_by_identity!(Name);
compare_by_identity!(Question);

/// A lower-case domain name. The root is the empty name. A trailing dot makes it absolute (RFC 1034
/// 3.1), but is neither shown nor compared.
#[derive(Clone, Serialize, Deserialize)]
pub struct Name(Arc<str>);

impl Name {
    /// Parses a host or service name made of letters, digits, `-` and `_`. Returns `None` if it has
    /// any other character or exceeds the lengths of RFC 1035 2.3.4.
    #[must_use]
    pub fn read(written: &str) -> Option<Self> {
        let text = written.strip_suffix('.').unwrap_or(written);
        let is_valid_label = |label: &str| {
            let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
            (1..=63).contains(&label.len()) && label.bytes().all(is_allowed)
        };

        let is_root = text.is_empty();
        let is_valid = is_root || text.len() <= 253 && text.split('.').all(is_valid_label);
        is_valid.then(|| Self(Arc::from(written.to_ascii_lowercase())))
    }

    fn identity(&self) -> &str {
        self.as_str()
    }

    /// Whether no search domain may be appended to this name.
    #[must_use]
    pub fn is_absolute(&self) -> bool {
        self.0.ends_with('.')
    }

    /// Returns this name as an absolute one, which every name in a DNS record is.
    #[doc(hidden)]
    #[must_use]
    pub fn to_absolute(&self) -> Self {
        Self(format!("{}.", self.as_str()).into())
    }

    /// Prepends service labels to this name: `_sip._udp` and `example.com` give
    /// `_sip._udp.example.com`.
    #[must_use]
    pub fn service(&self, service: &str) -> Option<Self> {
        Self::read(&format!("{service}.{}", self.0))
    }

    /// The name as text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        self.0.strip_suffix('.').unwrap_or(&self.0)
    }

    /// Whether this is the root. As an SRV target, it means that the service is unavailable (RFC
    /// 2782).
    #[must_use]
    pub fn is_root(&self) -> bool {
        self.as_str().is_empty()
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.is_root() { "." } else { self.as_str() })
    }
}

impl fmt::Debug for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The DNS record types used to locate a SIP server (RFC 3263).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum RecordType {
    /// The transports that a domain supports (RFC 3403).
    Naptr,
    /// The hosts and ports for one transport (RFC 2782).
    Srv,
    /// IPv4 addresses of a host.
    A,
    /// IPv6 addresses of a host (RFC 3596).
    Aaaa,
}

impl RecordType {
    /// The type's mnemonic, as in a zone file.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Naptr => "NAPTR",
            Self::Srv => "SRV",
            Self::A => "A",
            Self::Aaaa => "AAAA",
        }
    }
}

/// The question section of a DNS query. Questions for a relative and an absolute name differ,
/// because a search domain may answer only the first.
#[derive(Clone, Serialize, Deserialize)]
pub struct Question {
    /// The name to look up.
    pub name: Name,
    /// The record type to look up.
    pub kind: RecordType,
}

impl Question {
    fn identity(&self) -> (&str, RecordType) {
        (&self.name.0, self.kind)
    }
}

impl fmt::Display for Question {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.kind.as_str(), self.name)
    }
}

impl fmt::Debug for Question {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// A DNS resource record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// The owner name.
    pub owner: Name,
    /// The time to live, in seconds.
    pub ttl: u32,
    /// The record data.
    pub data: RecordData,
}

/// The data of a resource record, for the types that SIP resolution uses.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RecordData {
    /// A CNAME record: the owner is an alias of this name.
    Cname(Name),
    /// An A or AAAA record.
    Address(IpAddr),
    /// An SRV record.
    Srv(Srv),
    /// A NAPTR record.
    Naptr {
        /// The processing order, lowest first.
        order: u16,
        /// The preference among records of equal order, lowest first.
        preference: u16,
        /// The flags. `s` means that the replacement has SRV records.
        flags: Box<str>,
        /// The service, such as `SIP+D2U`.
        service: Box<str>,
        /// The next name to look up.
        replacement: Name,
    },
}

/// An SRV record: one server of a service (RFC 2782).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Srv {
    /// The priority, lowest first.
    pub priority: u16,
    /// The relative weight among records of equal priority.
    pub weight: u16,
    /// The server's port.
    pub port: u16,
    /// The server's host name, or the root if the service is unavailable.
    pub target: Name,
}

/// The result of a DNS query. Captures store it as JSON, which fixes the serialised names.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    /// A server responded. An empty answer section means that no such records exist.
    #[serde(rename = "Said")]
    Answer {
        /// The answer section, aliases included.
        answer: Vec<Record>,
        /// The additional section, with addresses of the hosts in the answer section.
        additional: Vec<Record>,
        /// The TTL of a negative answer, in seconds (RFC 2308 5).
        #[serde(rename = "ttl_of_none")]
        negative_ttl: u32,
    },
    /// Every server timed out or returned an error.
    Failed,
}
