//! Parses host names, addresses and listener URLs in settings, without DNS lookups.

use std::net::{IpAddr, SocketAddr};

use callring_proto::base::flow::Transport;

use super::origin::{Problem, Sourced};

/// Whether `name` is one DNS label: letters, digits and inner hyphens, at most 63.
#[must_use]
pub fn is_dns_label(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-';
    (1..=63).contains(&name.len())
        && name.bytes().all(is_allowed)
        && !name.starts_with('-')
        && !name.ends_with('-')
}

/// Whether `host` is a DNS name, an IPv4 address or an IPv6 address in brackets.
pub fn is_host(host: &str) -> bool {
    if let Some(inner) = host.strip_prefix('[') {
        let address = inner.strip_suffix(']').map(str::parse::<IpAddr>);
        return matches!(address, Some(Ok(IpAddr::V6(_))));
    }

    let labels = host.strip_suffix('.').unwrap_or(host);
    let all_digits = labels
        .split('.')
        .all(|label| label.bytes().all(|byte| byte.is_ascii_digit()));
    if all_digits {
        return host.parse::<IpAddr>().is_ok();
    }
    labels.len() <= 253 && labels.split('.').all(is_dns_label)
}

/// Splits `host:port`; the port may be missing.
pub fn host_port(text: &str) -> Option<(&str, Option<u16>)> {
    let after_host = match text.rfind(']') {
        Some(end) => end + 1,
        None => text.find(':').unwrap_or(text.len()),
    };
    let (host, rest) = text.split_at(after_host);
    if !is_host(host) {
        return None;
    }

    match rest.strip_prefix(':') {
        None if rest.is_empty() => Some((host, None)),
        Some(port) if port.bytes().all(|byte| byte.is_ascii_digit()) => {
            let port = port.parse().ok().filter(|port| *port != 0)?;
            Some((host, Some(port)))
        }
        _ => None,
    }
}

/// Parses `IP:PORT`, or `IP` alone if there is a default port.
fn ip_port(text: &str, default_port: Option<u16>) -> Option<SocketAddr> {
    let with_default = || format!("{text}:{}", default_port?).parse().ok();
    text.parse().ok().or_else(with_default)
}

/// Parses `IP:PORT`, or `IP` alone if there is a default port.
pub fn socket_addr(
    given: &Sourced<String>,
    default_port: Option<u16>,
) -> Result<SocketAddr, Problem> {
    ip_port(&given.value, default_port).ok_or_else(|| {
        let shown = given.value.escape_debug();
        given.problem(format!(
            "\"{shown}\" is not a valid IP:PORT, e.g. 10.0.0.1:7060 or [2001:db8::1]:7060"
        ))
    })
}

/// A parsed listener URL: `udp://IP[:PORT][?advertise=HOST:PORT]`. A WebSocket listener may have
/// a path.
#[derive(Debug, PartialEq, Eq)]
pub struct Listener {
    pub transport: Transport,
    pub listen: SocketAddr,
    pub path: Option<String>,
    pub advertise: Option<String>,
}

/// Parses a listener URL. The error describes the expected form.
pub fn listener(text: &str) -> Result<Listener, String> {
    let form = "expected udp://IP:PORT or udp://IP:PORT?advertise=HOST:PORT";
    let shown = text.escape_debug();
    let Some((scheme, rest)) = text.split_once("://") else {
        return Err(format!("\"{shown}\" has no transport; {form}"));
    };

    // The default ports are those of RFC 3261 19.1.2 and RFC 6455 3.
    let (transport, default_port) = match &*scheme.to_ascii_lowercase() {
        "udp" => (Transport::Udp, 5060),
        "tcp" => (Transport::Tcp, 5060),
        "tls" => (Transport::Tls, 5061),
        "ws" => (Transport::Ws, 80),
        "wss" => (Transport::Wss, 443),
        _ => {
            return Err(format!(
                "\"{shown}\" has an unknown transport (supported: udp, tcp, tls, ws, wss); {form}"
            ));
        }
    };

    let (address, query) = match rest.split_once('?') {
        Some((address, query)) => (address, Some(query)),
        None => (rest, None),
    };

    let (address, path) = match address.find('/') {
        Some(at) if transport.is_web() => address.split_at(at),
        _ => (address, ""),
    };
    if !path.bytes().all(|byte| byte.is_ascii_graphic()) {
        return Err(format!(
            "\"{}\" is not a valid path; use printable ASCII without spaces",
            path.escape_debug()
        ));
    }

    let listen = ip_port(address, Some(default_port)).ok_or_else(|| {
        format!(
            "\"{}\" is not a valid IP:PORT; {form}",
            address.escape_debug()
        )
    })?;

    let advertise = match query {
        None => None,
        Some(query) => match query.strip_prefix("advertise=") {
            Some(advertise) => Some(advertised(advertise)?),
            None => {
                return Err(format!(
                    "unknown option \"?{}\"; the only option is ?advertise=HOST:PORT",
                    query.escape_debug()
                ));
            }
        },
    };

    Ok(Listener {
        transport,
        listen,
        path: (!path.is_empty()).then(|| path.to_owned()),
        advertise,
    })
}

/// Validates an advertised `HOST[:PORT]`, which must not be a wildcard address.
pub fn advertised(text: &str) -> Result<String, String> {
    let shown = text.escape_debug();
    match host_port(text) {
        None => Err(format!("\"{shown}\" is not a valid HOST or HOST:PORT")),
        Some((host, _)) if is_unspecified(host) => Err(format!(
            "\"{shown}\" is a wildcard address; advertise one that endpoints can reach"
        )),
        Some(_) => Ok(text.to_owned()),
    }
}

fn is_unspecified(host: &str) -> bool {
    let bare = host.trim_start_matches('[').trim_end_matches(']');
    bare.parse().is_ok_and(|ip: IpAddr| ip.is_unspecified())
}
