//! The results of resolution: the targets to try in order, how each was chosen, and the errors.
//!
//! [`Targets`] is the full result, and can describe to an operator where each transport and port
//! came from. [`TargetSet`] is the reduced form that a call stores and advances through on
//! failover: only the addresses and the current position.

use std::fmt;
use std::net::SocketAddr;

use callring_base::dns::{Name, Question};
use callring_base::flow::Transport;
use callring_base::sort::DynSort as _;
use serde::{Deserialize, Serialize};

/// A transport and address to send a request to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Target {
    /// The transport.
    pub transport: Transport,
    /// The IP address and port.
    pub address: SocketAddr,
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.transport.uri_name(), self.address)
    }
}

/// The ordered targets of one request, and the current position among them. It is replicated with
/// the call, so a cluster member that takes the call over continues with the same order.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TargetSet {
    targets: Vec<Target>,
    /// The index of the current target.
    current: u8,
}

impl TargetSet {
    /// The current target, or `None` if all have been tried.
    #[must_use]
    pub fn target(&self) -> Option<Target> {
        self.targets.get(usize::from(self.current)).copied()
    }

    /// Abandons the current target and returns the next one, if any.
    pub fn advance(&mut self) -> Option<Target> {
        self.current = self.current.saturating_add(1);
        self.target()
    }

    /// Whether there is a target after the current one.
    #[must_use]
    pub fn has_next(&self) -> bool {
        usize::from(self.current).saturating_add(1) < self.targets.len()
    }

    /// All targets in order, including those that have been abandoned.
    #[must_use]
    pub fn all(&self) -> &[Target] {
        &self.targets
    }

    /// The target after the current one.
    pub(crate) fn peek(&self) -> Option<&Target> {
        self.targets
            .get(usize::from(self.current).saturating_add(1))
    }

    /// Whether any target has been abandoned.
    #[must_use]
    pub(crate) fn has_advanced(&self) -> bool {
        self.current > 0
    }

    /// Creates a set with a single target.
    #[must_use]
    pub fn to(target: Target) -> Self {
        Self {
            targets: vec![target],
            current: 0,
        }
    }

    /// Inserts TCP to the same address before the current target, unless that has been tried.
    /// Returns whether it did.
    pub(crate) fn try_tcp_first(&mut self) -> bool {
        let Some(target) = self.target() else {
            return false;
        };
        let tcp = Target {
            transport: Transport::Tcp,
            ..target
        };
        let current = usize::from(self.current);
        let tried = self.targets.get(..current).unwrap_or_default();
        if tried.contains(&tcp) {
            return false;
        }

        self.targets.retain(|later| *later != tcp);
        self.targets.insert(current, tcp);
        true
    }

    /// Makes `target` the first, whether or not it is among the others. No target may have been
    /// tried yet.
    pub fn put_first(&mut self, target: Target) {
        self.targets.retain(|other| *other != target);
        self.targets.insert(0, target);
    }

    /// Moves the targets that match `last` to the end, so that they are tried last.
    pub fn move_to_end(&mut self, last: impl Fn(&Target) -> bool) {
        // The sort is stable, so both groups keep their order.
        self.targets.dyn_sort_by_key(last);
    }
}

/// A target and how it was chosen.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ResolvedTarget {
    /// The target.
    pub target: Target,
    /// The host name that resolved to the address, or `None` if the URI had an IP address.
    pub host: Option<Name>,
    /// How the transport was chosen.
    pub transport_by: TransportSource,
    /// How the port was chosen.
    pub port_by: PortSource,
}

/// How a transport was chosen (RFC 3263 4.1).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TransportSource {
    /// The URI's `transport` parameter.
    Uri,
    /// A NAPTR record.
    Naptr {
        /// Its order.
        order: u16,
        /// Its preference.
        preference: u16,
    },
    /// The domain has SRV records for it.
    Srv,
    /// The default for the URI's scheme.
    Scheme,
}

/// How a port was chosen (RFC 3263 4.2).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PortSource {
    /// The URI.
    Uri,
    /// An SRV record.
    Srv {
        /// The record's owner name.
        service: Name,
        /// Its priority.
        priority: u16,
        /// Its weight.
        weight: u16,
    },
    /// The transport's default port, because there are no SRV records.
    NoSrv,
    /// The transport's default port, because the SRV query failed.
    Unanswered,
    /// The transport's default port, because no SRV query was made.
    Transport,
}

impl fmt::Display for ResolvedTarget {
    /// Describes in one line how the transport and port were chosen.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let transport = self.target.transport.uri_name();
        match self.transport_by {
            TransportSource::Uri => write!(f, "{transport} from the URI, ")?,
            TransportSource::Naptr { order, preference } => {
                write!(f, "NAPTR {order} {preference}, ")?;
            }
            TransportSource::Srv => {}
            TransportSource::Scheme => write!(f, "{transport} by default, ")?,
        }

        match &self.port_by {
            PortSource::Uri => f.write_str("port from the URI"),
            PortSource::Srv {
                service,
                priority,
                weight,
            } => write!(f, "SRV {priority} {weight} of {service}"),
            PortSource::NoSrv => f.write_str("no SRV record"),
            PortSource::Unanswered => f.write_str("no response to the SRV query"),
            PortSource::Transport => f.write_str("port by default"),
        }
    }
}

/// The targets that a URI resolved to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Targets(pub(super) Vec<ResolvedTarget>);

impl Targets {
    /// The one to eight targets in failover order, each with how it was chosen.
    #[must_use]
    pub fn found(&self) -> &[ResolvedTarget] {
        &self.0
    }

    /// The targets as the [`TargetSet`] that a call stores, positioned at the first.
    #[must_use]
    pub fn target_set(&self) -> TargetSet {
        TargetSet {
            targets: self.0.iter().map(|found| found.target).collect(),
            current: 0,
        }
    }
}

/// Why a URI has no targets.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ResolveError {
    /// The scheme is neither `sip` nor `sips`.
    #[error("`{0}` is not a sip: or sips: URI")]
    Scheme(String),
    /// The host is not a valid host name.
    #[error("`{0}` is not a valid host name")]
    Host(String),
    /// This node does not support the URI's transport.
    #[error("transport `{0}` is not supported")]
    Transport(String),
    /// A `sips` URI specifies a transport without TLS.
    #[error("a sips: URI requires TLS, which transport `{0}` does not provide")]
    Insecure(String),
    /// This node has no address in the IP family of the URI's address.
    #[error("cannot reach {0}: this node has no address of that IP family")]
    Family(std::net::IpAddr),
    /// The domain marks the service as unavailable with an SRV target of `.` (RFC 2782).
    #[error("the SRV record of {0} marks the service as unavailable")]
    NotOffered(Name),
    /// DNS returned no usable records or did not respond.
    #[error("cannot resolve {name}: {}", FailedQueries(.asked))]
    Nowhere {
        /// The URI's host.
        name: Name,
        /// The unsuccessful queries, each with whether it got a response.
        asked: Vec<(Question, bool)>,
    },
    /// Too many resolutions are in progress.
    #[error("too many DNS lookups are in progress")]
    Busy,
}

/// Displays the unsuccessful queries in an error message.
struct FailedQueries<'a>(&'a [(Question, bool)]);

impl fmt::Display for FailedQueries<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let questions = |answered: bool| {
            self.0
                .iter()
                .filter(move |(_, responded)| *responded == answered)
                .map(|(question, _)| question)
        };
        let without_records: Vec<&Question> = questions(true).collect();
        let unanswered: Vec<&Question> = questions(false).collect();

        write_questions(f, "no record for ", &without_records)?;
        if !without_records.is_empty() && !unanswered.is_empty() {
            f.write_str("; ")?;
        }
        write_questions(f, "no response for ", &unanswered)
    }
}

/// Writes `heading` and the first few questions, or nothing if there are none.
fn write_questions(
    f: &mut fmt::Formatter<'_>,
    heading: &str,
    questions: &[&Question],
) -> fmt::Result {
    const SHOWN: usize = 8;

    for (index, question) in questions.iter().take(SHOWN).enumerate() {
        f.write_str(if index == 0 { heading } else { ", " })?;
        write!(f, "{question}")?;
    }

    match questions.len().saturating_sub(SHOWN) {
        0 => Ok(()),
        more => write!(f, " and {more} more"),
    }
}
