//! The Via header field (RFC 3261 20.42, 18.2.2; RFC 3581).

use std::net::IpAddr;

use crate::header::{Param, Params};
use crate::scan::{self, SyntaxError};
use crate::uri::Host;

/// One Via value. Parsing tolerates malformed parameters; [`Params::is_well_formed`] detects them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Via<'a> {
    /// The transport's name, as received: `UDP`, `TCP`, `TLS`, `WS`, or any other token.
    pub transport: &'a str,
    /// The sent-by host.
    pub host: Host<'a>,
    /// The sent-by port.
    pub port: Option<u16>,
    /// The transaction's branch.
    pub branch: Option<&'a str>,
    /// The `received` parameter, verbatim. An IPv6 address may or may not have brackets.
    pub received: Option<&'a str>,
    /// The `rport` parameter (RFC 3581): `Some(None)` if it has no value.
    pub rport: Option<Option<u16>>,
    /// The `maddr` parameter. It is parsed but never used for routing.
    pub maddr: Option<&'a str>,
    /// Every parameter.
    pub params: Params<'a>,
    /// The whole value as received.
    pub raw: &'a str,
}

/// The prefix of a globally unique branch (RFC 3261 8.1.1.7).
const MAGIC_COOKIE: &str = "z9hG4bK";

const NO_PROTOCOL: SyntaxError = SyntaxError::new("Via has no protocol and transport");

/// Parses the sent-protocol. Returns the transport and the remaining text.
fn protocol(raw: &str) -> Option<(&str, &str)> {
    // Fast path for the usual spelling, without white space around the slashes.
    if let Some(rest) = raw.strip_prefix("SIP/2.0/") {
        let length = scan::TOKEN.span(rest.as_bytes());
        let (transport, rest) = rest.split_at_checked(length)?;
        if !transport.is_empty() && rest.starts_with(' ') {
            return Some((transport, rest));
        }
    }

    let (name, rest) = scan::cut(raw, b'/')?;
    let (version, rest) = scan::cut(rest, b'/')?;
    let rest = rest.trim_start_matches([' ', '\t']);
    let (transport, rest) = rest.split_once([' ', '\t'])?;
    [scan::trim(name), scan::trim(version), transport]
        .into_iter()
        .all(scan::is_token)
        .then_some((transport, rest))
}

impl<'a> Via<'a> {
    /// Parses a single value, not a list.
    ///
    /// # Errors
    /// If the protocol, transport or sent-by is malformed.
    pub fn parse(text: &'a str) -> Result<Self, SyntaxError> {
        Self::parse_checked(text).map(|(via, _)| via)
    }

    /// Parses a value and, in the same pass, checks whether its parameters are well formed.
    pub(crate) fn parse_checked(text: &'a str) -> Result<(Self, bool), SyntaxError> {
        let raw = scan::trim(text);
        let (transport, rest) = protocol(raw).ok_or(NO_PROTOCOL)?;
        let (sent_by, params) = scan::cut_before(rest, b';');
        let (host, port) = Host::with_port(scan::trim(sent_by))?;

        let mut via = Self {
            transport,
            host,
            port,
            branch: None,
            received: None,
            rport: None,
            maddr: None,
            params: Params::new(params),
            raw,
        };

        let mut well_formed = via.params.has_valid_start();
        for (param, is_well_formed) in via.params.walk() {
            well_formed &= is_well_formed;
            via.apply_param(param);
        }
        Ok((via, well_formed))
    }

    /// Stores a parameter that has a field of its own. If it is repeated, the first one counts.
    fn apply_param(&mut self, param: Param<'a>) {
        // The numbers are the lengths of the names, so that most names need no comparison.
        match param.name.len() {
            6 if param.is("branch") => self.branch = self.branch.or(param.value),
            8 if param.is("received") => self.received = self.received.or(param.value),
            5 if param.is("rport") => {
                let port = param.value.and_then(|value| value.parse().ok());
                self.rport = self.rport.or(Some(port));
            }
            5 if param.is("maddr") => self.maddr = self.maddr.or(param.value),
            _ => {}
        }
    }

    /// The address of `received`.
    #[must_use]
    pub fn received_ip(&self) -> Option<IpAddr> {
        self.received.and_then(|text| Host::new(text).ip())
    }

    /// Whether the branch alone identifies a transaction (RFC 3261 17.1.3). It must be the magic
    /// cookie followed by at least one character.
    #[must_use]
    pub fn has_unique_branch(&self) -> bool {
        self.branch
            .and_then(|branch| branch.split_at_checked(MAGIC_COOKIE.len()))
            .is_some_and(|(cookie, rest)| {
                cookie.eq_ignore_ascii_case(MAGIC_COOKIE) && !rest.is_empty()
            })
    }

    /// The sent-by port, or the transport's default port (RFC 3261 18.2.2).
    #[must_use]
    pub fn sent_by_port(&self) -> u16 {
        let secure = self.transport.eq_ignore_ascii_case("TLS")
            || self.transport.eq_ignore_ascii_case("WSS");
        self.port.unwrap_or(if secure { 5061 } else { 5060 })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn via_is_parsed_with_any_spacing() {
        let via = Via::parse(
            "SIP  / 2.0  / UDP  [2001:db8::9:1] : 5070 ; branch  =   z9hG4bK9i=x/y ;rport; \
             received=2001:db8::9:255",
        );
        let via = via.unwrap();
        assert_eq!(
            (via.transport, via.host.as_str()),
            ("UDP", "[2001:db8::9:1]")
        );
        assert_eq!((via.port, via.rport), (Some(5070), Some(None)));
        assert_eq!(via.branch, Some("z9hG4bK9i=x/y"));
        assert_eq!(via.received_ip(), Some("2001:db8::9:255".parse().unwrap()));
        assert!(via.has_unique_branch());
        let via =
            Via::parse("SIP/2.0/TLS h;rport=9;received=[2001:db8::1];branch=z9hG4bK").unwrap();
        assert_eq!((via.rport, via.sent_by_port()), (Some(Some(9)), 5061));
        assert_eq!(via.received_ip(), Some("2001:db8::1".parse().unwrap()));
        assert!(!via.has_unique_branch());
    }

    #[test]
    fn via_without_protocol_or_sent_by_is_rejected() {
        for bad in [
            "",
            ";",
            "SIP/2.0/UDP",
            "SIP/2.0/UDP ",
            "SIP/2.0 h",
            "SIP/2.0/UDP ;x",
            "a b",
        ] {
            assert!(Via::parse(bad).is_err(), "{bad}");
        }
        for bad in [
            "SIP/2.0/UDP h:99999",
            "SIP/2.0/UDP h:",
            "SIP/2.0/UDP [::1",
            "SIP/2.0/U D h i",
        ] {
            assert!(Via::parse(bad).is_err(), "{bad}");
        }
    }
}
