//! Parses and validates the `[[media]]` tables, which configure media servers.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use callring_runtime::config_reader::address::host_port;
use callring_runtime::config_reader::keys::{
    CodePoint, GivenValues, Key, Number, Reload, Text, declare_keys,
};
use callring_runtime::config_reader::{Sourced, Validator};

use super::EngineConfig;
use super::list::ENGINES_MAX;

declare_keys! {
    pub table "media" with reload(Reload::Rule), listed_as_written();

    /// The HOST:PORT of rtpengine's `--listen-ng`, to which the node sends commands. Required.
    const NG: Key<Text> = Key::text("ng", None).shared().example(r#""10.0.0.5:2223""#);

    /// The HOST:PORT of rtpengine's `--listen-tcp-ng`, from which the node receives DTMF. The
    /// engine also needs `--dtmf-log-ng-tcp`. This is not the port of `--listen-cli`. Default:
    /// none, so applications get no digits from this engine.
    const NG_TCP: Key<Text> = Key::text("ng_tcp", None).example(r#""10.0.0.5:2224""#);

    /// The time in which the server must miss three pings to be declared down, in milliseconds
    /// ({range}). Default: {default}.
    const DEAD_MS: Key<Number> = Key::number("dead_ms", 150..=60_000, || 600);

    /// The interval between scans that delete orphaned sessions from the server, in seconds
    /// ({range}). Default: {default}.
    const SWEEP_S: Key<Number> = Key::number("sweep_s", 1..=3_600, || 60);

    /// Only for an upgrade from 0.1, whose members record through the engine: the path at which
    /// this member can access rtpengine's `--recording-dir`. Default: the same path as on the
    /// server.
    const RECORDING_DIR: Key<Text> =
        Key::text("recording_dir", None).example(r#""/var/spool/rtpengine""#);

    /// The DSCP of the RTP packets that the server sends, written like `dscp` in `[sip]`. Audio
    /// usually gets "ef". Default: rtpengine's `--tos`.
    const DSCP: Key<CodePoint> = Key::dscp("dscp").shared().example(r#""ef""#);
}

/// `needs_digits` is true if the node has an application that receives DTMF.
pub fn validate(
    check: &mut Validator,
    tables: &[Sourced<GivenValues>],
    needs_digits: bool,
) -> Vec<EngineConfig> {
    if let Some(excess) = tables.get(ENGINES_MAX) {
        let text = format!("too many media servers; the limit is {ENGINES_MAX}");
        check.error(excess, text);
    }

    let mut engines: Vec<EngineConfig> = Vec::new();
    for table in tables {
        let Some(given) = NG.given(table) else {
            check.error(table, "a media server needs `ng`");
            continue;
        };

        let udp = server_address(check, given);
        let tcp = match NG_TCP.given(table) {
            Some(tcp) => server_address(check, tcp),
            None => Some(((Ipv4Addr::UNSPECIFIED, 0).into(), None)),
        };
        let (Some((ng, ng_host)), Some((ng_tcp, ng_tcp_host))) = (udp, tcp) else {
            continue;
        };

        let is_duplicate = engines.iter().any(|other| {
            let is_same_tcp = (other.ng_tcp, &other.ng_tcp_host) == (ng_tcp, &ng_tcp_host);
            (other.ng, &other.ng_host) == (ng, &ng_host) || (other.has_ng_tcp() && is_same_tcp)
        });
        if is_duplicate {
            check.error(
                given,
                "another media server has the same `ng` or `ng_tcp` address",
            );
        }

        engines.push(EngineConfig {
            ng,
            ng_host,
            ng_tcp,
            ng_tcp_host,
            dead: Duration::from_millis(DEAD_MS.value(check, table)),
            sweep: Duration::from_secs(SWEEP_S.value(check, table)),
            recording_dir: RECORDING_DIR.path(table),
            dscp: DSCP.value(table),
            needs_digits,
        });
    }
    engines
}

/// Parses `IP:PORT`, or `NAME:PORT` into an unspecified address and the name.
fn server_address(
    check: &mut Validator,
    given: &Sourced<String>,
) -> Option<(SocketAddr, Option<String>)> {
    match (given.value.parse::<SocketAddr>(), host_port(&given.value)) {
        (Ok(address), _) if address.port() != 0 && !address.ip().is_unspecified() => {
            return Some((address, None));
        }
        (Err(_), Some((host, Some(port)))) => {
            let name = host.to_ascii_lowercase();
            return Some(((Ipv4Addr::UNSPECIFIED, port).into(), Some(name)));
        }
        _ => {}
    }

    check.problems.push(given.problem(format!(
        "\"{}\" is not valid; expected a host name or a specific IP address, and a non-zero port, \
         e.g. 10.0.0.5:2223",
        given.value.escape_debug()
    )));
    None
}
