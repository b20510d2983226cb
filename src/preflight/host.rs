//! Checks the operating system limits that a busy node can reach.

use std::fs;

use callring_runtime::connections::can_tickle;
use callring_runtime::node::{Scope, SipListener};
use callring_runtime::udp::SOCKET_BUFFER_BYTES;
use callring_runtime::util::fd_limit;

use super::Finding;
use crate::config::Config;

/// Open files other than listener sockets: links, admin connections, logs and timers.
const FILES_OVERHEAD: u64 = 200;
/// The limit that `deploy/callring.service` sets, which is enough for any node.
const FILES_RECOMMENDED: u64 = 65_536;

pub(super) fn check(config: &Config) -> Vec<Finding> {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let shards = config.shards.map_or(cores, usize::from);
    let sockets = u64::try_from(shards * (config.sip.len() + 3)).unwrap_or(u64::MAX);
    let mut findings = vec![open_files(fd_limit::hard_limit(), sockets + FILES_OVERHEAD)];

    let is_stream = |listener: &SipListener| listener.transport.is_stream();
    if config
        .sip
        .iter()
        .any(|listener| is_stream(listener) && listener.scope == Scope::Cluster)
    {
        findings.push(tcp_tickle(can_tickle()));
    }
    if config.sip.iter().any(is_stream) {
        findings.push(connections(
            fd_limit::hard_limit(),
            config.limits.connections,
        ));
    }

    for (key, subject) in [("rmem_max", "receive buffer"), ("wmem_max", "send buffer")] {
        let path = format!("/proc/sys/net/core/{key}");
        let text = fs::read_to_string(path).ok();
        // A container may hide the value, which then cannot be changed either.
        let Some(bytes) = text.and_then(|text| text.trim().parse().ok()) else {
            continue;
        };
        findings.push(buffer(subject, key, bytes));
    }

    findings
}

/// Checks the open file limit; `None` means unlimited.
fn open_files(limit: Option<u64>, needed: u64) -> Finding {
    match limit {
        Some(limit) if limit < needed => Finding::fail(
            "open files",
            format!(
                "{limit} allowed, {needed} needed: run `ulimit -n {FILES_RECOMMENDED}`, or set \
                 LimitNOFILE={FILES_RECOMMENDED} in the systemd unit"
            ),
        ),
        Some(limit) => Finding::ok("open files", format!("{limit} allowed, {needed} needed")),
        None => Finding::ok("open files", "no limit"),
    }
}

/// Checks the capability for TCP tickles: packets that make a UA notice that its connection is gone
/// after the virtual IP has moved to another machine.
fn tcp_tickle(permitted: bool) -> Finding {
    if permitted {
        return Finding::ok(
            "CAP_NET_RAW",
            "available: stale TCP connections are reset when the virtual IP moves here",
        );
    }

    Finding::warn(
        "CAP_NET_RAW",
        "missing: after a machine fails, its TCP endpoints reconnect only when they next send, \
         which can take minutes; set AmbientCapabilities=CAP_NET_RAW in the systemd unit",
    )
}

/// Only warns if the file limit is too low, because the node works until that many UAs connect.
fn connections(limit: Option<u64>, wanted: usize) -> Finding {
    let allowed = fd_limit::connection_capacity(limit, wanted);
    if allowed == wanted {
        return Finding::ok(
            "connections",
            format!("the open file limit allows all {wanted}"),
        );
    }

    Finding::warn(
        "connections",
        format!(
            "the open file limit allows only {allowed} of the {wanted} in [limits] connections: set \
             LimitNOFILE={FILES_RECOMMENDED} in the systemd unit"
        ),
    )
}

fn buffer(subject: &str, key: &str, bytes: usize) -> Finding {
    if bytes >= SOCKET_BUFFER_BYTES {
        return Finding::ok(subject, format!("{} kB per socket", bytes >> 10));
    }

    Finding::warn(
        subject,
        format!(
            "{} kB per socket: a burst of calls can overflow it; run `sysctl -w \
             net.core.{key}={SOCKET_BUFFER_BYTES}`",
            bytes >> 10
        ),
    )
}

#[cfg(test)]
mod tests {
    use callring_testkit::text::assert_contains;

    use super::*;
    use crate::preflight::Level;

    /// Checks each limit at its boundary, and the suggested remedy.
    #[test]
    fn limits() {
        assert_eq!(open_files(Some(300), 300).level, Level::Ok);
        assert_eq!(open_files(None, 300).level, Level::Ok);
        let short = open_files(Some(299), 300);
        assert_eq!(short.level, Level::Fail);
        assert!(short.text.contains("`ulimit -n 65536`"), "{short:?}");
        assert_eq!(connections(Some(21_000), 20_000).level, Level::Ok);
        let short = connections(Some(20_999), 20_000);
        assert_eq!(short.level, Level::Warn);
        assert!(short.text.contains("allows only 19999 of"), "{short:?}");
        assert_eq!(buffer("b", "rmem_max", 4 << 20).level, Level::Ok);
        let short = buffer("b", "rmem_max", 212_992);
        assert_eq!(short.level, Level::Warn);
        assert_contains(&short.text, "`sysctl -w net.core.rmem_max=4194304`");
    }
}
