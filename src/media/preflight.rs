//! Checks that the media servers respond, and that their recordings are accessible.

use std::time::Duration;

use tokio::net::TcpStream;
use tokio::time::timeout;

use super::EngineConfig;
use super::health::ping_once;
use crate::util::Finding;

const TIMEOUT: Duration = Duration::from_secs(2);

/// Checks each server. `records` is true if an application receives recordings.
pub(crate) async fn check(engines: &[EngineConfig], records: bool) -> Vec<Finding> {
    let mut findings = Vec::new();
    for engine in engines {
        findings.push(match find_problem(engine, records).await {
            Some(problem) => Finding::warn("media", format!("{}: {problem}", engine.ng)),
            None => Finding::ok("media", format!("{} responds", engine.ng)),
        });
    }
    findings
}

async fn find_problem(engine: &EngineConfig, records: bool) -> Option<&'static str> {
    let pcaps = engine.recording_dir.as_ref().map(|dir| dir.join("pcaps"));
    let ping = ping_once(engine.ng, "preflight");
    let connect = TcpStream::connect(engine.ng_tcp);
    if !matches!(timeout(TIMEOUT, ping).await, Ok(Ok(()))) {
        Some("no response; start rtpengine with --listen-ng on this address, and allow UDP to it")
    } else if !matches!(timeout(TIMEOUT, connect).await, Ok(Ok(_))) {
        Some(
            "cannot connect to ng_tcp, so no DTMF; start rtpengine with --listen-tcp-ng and \
             --dtmf-log-ng-tcp",
        )
    } else if records && pcaps.is_some_and(|pcaps| !pcaps.is_dir()) {
        Some(
            "recordings are not accessible; recording_dir must be rtpengine's --recording-dir, \
             which contains `pcaps`",
        )
    } else {
        None
    }
}
