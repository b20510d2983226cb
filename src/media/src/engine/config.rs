//! Parses and validates the `[[media]]` tables, which configure media servers.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use callring_runtime::config_reader::address::host_port;
use callring_runtime::config_reader::{Place, Problem, Section, Sourced, Validator};
use callring_runtime::util::Dscp;

use super::EngineConfig;

/// A `[[media]]` as written.
#[derive(Clone, Debug)]
pub struct RawMedia {
    place: Place,
    ng: Option<Sourced<String>>,
    ng_tcp: Option<Sourced<String>>,
    dead_ms: Option<Sourced<u64>>,
    sweep_s: Option<Sourced<u64>>,
    recording_dir: Option<Sourced<String>>,
    dscp: Option<Sourced<Dscp>>,
}

pub fn read(mut media: Section<'_, '_>) -> RawMedia {
    let raw = RawMedia {
        place: media.place(),
        ng: media.string("ng"),
        ng_tcp: media.string("ng_tcp"),
        dead_ms: media.number("dead_ms"),
        sweep_s: media.number("sweep_s"),
        recording_dir: media.string("recording_dir"),
        dscp: media.parsed("dscp"),
    };
    media.finish();
    raw
}

pub fn validate(check: &mut Validator, tables: &[RawMedia]) -> Vec<EngineConfig> {
    let mut engines: Vec<EngineConfig> = Vec::new();
    for raw in tables {
        let (Some(given), Some(tcp)) = (&raw.ng, &raw.ng_tcp) else {
            check.problems.push(Problem {
                place: raw.place.clone(),
                text: "a media server needs `ng` and `ng_tcp`".to_owned(),
            });
            continue;
        };

        let (Some((ng, ng_host)), Some((ng_tcp, ng_tcp_host))) =
            (server_address(check, given), server_address(check, tcp))
        else {
            continue;
        };

        let is_duplicate = engines.iter().any(|other| {
            (other.ng, &other.ng_host) == (ng, &ng_host)
                || (other.ng_tcp, &other.ng_tcp_host) == (ng_tcp, &ng_tcp_host)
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
            // The numbers are the minimum, the maximum and the default.
            dead: Duration::from_millis(check.number(raw.dead_ms.as_ref(), 150, 60_000, 600)),
            sweep: Duration::from_secs(check.number(raw.sweep_s.as_ref(), 1, 3_600, 60)),
            recording_dir: raw.recording_dir.as_ref().map(|dir| (&dir.value).into()),
            dscp: raw.dscp.as_ref().map(|dscp| dscp.value),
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
