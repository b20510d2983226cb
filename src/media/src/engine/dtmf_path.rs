//! Finds out why no DTMF arrives from an engine that otherwise serves calls.
//!
//! rtpengine reports digits only if it runs with both `listen-tcp-ng` and `dtmf-log-ng-tcp`. Its
//! packaged configuration has neither, and no ng command reveals or changes them. The checks
//! therefore connect to `ng_tcp`, and send a digit through a session of their own.

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use callring_runtime::util::locked;
use serde_json::json;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpStream, UdpSocket};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

use super::sdp::{Law, inner_sdp};
use super::{DISCARD_ADDR, Engine, EngineConfig, EngineSession, MediaError, bencode, ng};

const TIMEOUT: Duration = Duration::from_secs(2);
/// The time limit for the whole test of the reports.
const TEST_TIMEOUT: Duration = Duration::from_secs(10);
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The connection must be missing in this many checks, so that a restart causes no warning.
const MISSES_MIN: u32 = 2;
/// How often a known fault is examined again. A new connection starts that at once.
const RECHECK_INTERVAL: Duration = Duration::from_secs(30);
/// The most that is read from a connection without finding a message.
const MESSAGE_MAX: usize = 65_536;
const PACKET_INTERVAL: Duration = Duration::from_millis(10);
/// An engine that has received this many packets of the test has had several digits to report.
const PACKETS_MIN: u64 = 20;
/// The telephone-event payload type of the test session.
const EVENTS: u8 = 101;
const SENDER_TAG: &str = "sender";

/// Why an engine's digits do not arrive.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DtmfFault {
    #[error(
        "its [[media]] table has no `ng_tcp`; set listen-tcp-ng and dtmf-log-ng-tcp = true in \
         rtpengine.conf, restart rtpengine, and set `ng_tcp` to the address of listen-tcp-ng"
    )]
    NotConfigured,
    #[error(
        "cannot connect to `ng_tcp`; set listen-tcp-ng to that address and dtmf-log-ng-tcp = true \
         in rtpengine.conf, restart rtpengine, and allow TCP to it"
    )]
    Unreachable,
    #[error(
        "`ng_tcp` is the port of rtpengine's listen-cli; in rtpengine.conf, move listen-cli to \
         another port, set listen-tcp-ng to the address in `ng_tcp` and dtmf-log-ng-tcp = true, \
         and restart rtpengine"
    )]
    CommandLinePort,
    #[error(
        "`ng_tcp` does not respond to the ng protocol; set it to the address of listen-tcp-ng in \
         rtpengine.conf"
    )]
    OtherProtocol,
    #[error(
        "it does not report DTMF on `ng_tcp`; set dtmf-log-ng-tcp = true in rtpengine.conf and \
         restart rtpengine, and check that `ng` and `ng_tcp` belong to one engine"
    )]
    NotReported,
}

impl DtmfFault {
    /// Returns the consequence, the cause and the remedy.
    #[must_use]
    pub fn advice(self) -> String {
        format!(
            "applications get no digits: {self}; \
             /usr/share/doc/callring/production/rtpengine.conf is a complete example"
        )
    }
}

/// What the checks have found out about one engine.
#[derive(Debug, Default)]
pub(super) struct DtmfPath {
    fault: Mutex<Option<DtmfFault>>,
    changed: Notify,
}

impl DtmfPath {
    pub(super) fn fault(&self) -> Option<DtmfFault> {
        *locked(&self.fault)
    }

    /// Starts the checks at once, because the engine has a new connection or new settings.
    pub(super) fn check_again(&self) {
        self.changed.notify_one();
    }
}

/// A connection to `ng_tcp` for one check.
pub(crate) struct Connection {
    stream: TcpStream,
    buffer: Vec<u8>,
}

impl Connection {
    /// Connects to the resolved `ng_tcp` of `config`.
    pub(crate) async fn open(config: &EngineConfig) -> Result<Self, DtmfFault> {
        if !config.has_ng_tcp() {
            return Err(DtmfFault::NotConfigured);
        }
        if config.ng_tcp.ip().is_unspecified() {
            return Err(DtmfFault::Unreachable); // The host name is not resolved yet.
        }

        match timeout(TIMEOUT, TcpStream::connect(config.ng_tcp)).await {
            Ok(Ok(stream)) => Ok(Self {
                stream,
                buffer: Vec::new(),
            }),
            _ => Err(DtmfFault::Unreachable),
        }
    }

    /// Checks that the other end is a port of the ng protocol.
    pub(crate) async fn check_protocol(&mut self, engine: &Engine) -> Result<(), DtmfFault> {
        if let Ok(Ok(_)) = timeout(TIMEOUT, self.ping(engine)).await {
            return Ok(());
        }

        // The command line waits for the end of the line, and then rejects the ping as "Unknown or
        // incomplete command", or in later versions as "Unknown command".
        let mut response = [0; b"Unknown ".len()];
        let rejection = async {
            self.stream.write_all(b"\n").await?;
            self.stream.read_exact(&mut response).await
        };
        let _ = timeout(TIMEOUT, rejection).await;
        Err(match &response {
            b"Unknown " => DtmfFault::CommandLinePort,
            _ => DtmfFault::OtherProtocol,
        })
    }

    /// Sends a ping and reads up to its response. Returns whether a digit of one of the sessions of
    /// `engine` was reported before that.
    async fn ping(&mut self, engine: &Engine) -> io::Result<bool> {
        let cookie = engine.ng.new_cookie();
        let ping = bencode::write(&cookie, &json!({"command": "ping"}));
        self.stream.write_all(&ping).await?;

        let mut has_report = false;
        loop {
            while let Some((its_cookie, message, rest)) = bencode::read(&self.buffer) {
                let is_response = its_cookie == cookie;
                has_report |= engine.parse_call_key(&message["data"]["callid"]).is_some();
                let length = self.buffer.len() - rest.len();
                self.buffer.drain(..length);
                if is_response {
                    return Ok(has_report);
                }
            }

            let is_overlong = self.buffer.len() > MESSAGE_MAX;
            if is_overlong || self.stream.read_buf(&mut self.buffer).await? == 0 {
                return Err(io::ErrorKind::InvalidData.into());
            }
        }
    }
}

/// The result of [`test_reports`].
pub(crate) enum Reports {
    Arrive,
    Missing,
    /// RTP from this node does not reach this port of the engine, so nothing is known.
    NotTested(SocketAddr),
}

/// Sends digits through a new session, and deletes it. No call may use the client `engine`.
pub(crate) async fn test_reports(
    engine: &Engine,
    connection: &mut Connection,
) -> Result<Reports, MediaError> {
    let mut session = EngineSession::for_test_call(engine);
    let result = timeout(TEST_TIMEOUT, send_digits(&mut session, connection)).await;
    let _ = timeout(TIMEOUT, session.free(0)).await;
    result.unwrap_or(Err(MediaError::Lost))
}

async fn send_digits(
    session: &mut EngineSession<'_>,
    connection: &mut Connection,
) -> Result<Reports, MediaError> {
    let sdp = inner_sdp(DISCARD_ADDR, Law::Pcmu, &[EVENTS], "a=sendrecv");
    let mut fields = json!({"from-tag": SENDER_TAG, "sdp": sdp});
    session.request("offer", fields.clone()).await?;
    fields["to-tag"] = "receiver".into();
    session.request("answer", fields).await?;

    let failed = |error: io::Error| MediaError::Refused(format!("cannot test DTMF: {error}"));
    let to = session.local_address(SENDER_TAG).await?;
    let socket = ng::socket(to).await.map_err(failed)?;

    let began = Instant::now();
    let mut received = 0;
    for sequence in (0..u16::MAX).step_by(2) {
        send_digit(&socket, to, sequence).await;
        sleep(PACKET_INTERVAL).await;

        // `received` was read before this ping, so the reports of those packets precede its
        // response. A slow engine is thus not taken for one that reports nothing.
        if connection.ping(session.engine).await.map_err(failed)? {
            return Ok(Reports::Arrive);
        } else if received >= PACKETS_MIN {
            return Ok(Reports::Missing);
        }

        let stream = session.query_stream(SENDER_TAG).await?;
        received = stream["stats"]["packets"].as_u64().unwrap_or(0);
        if received == 0 && began.elapsed() > TIMEOUT {
            break;
        }
    }
    Ok(Reports::NotTested(to))
}

/// Sends a packet of audio with this sequence number, and then the end of digit 5.
async fn send_digit(socket: &UdpSocket, to: SocketAddr, sequence: u16) {
    let audio = (sequence, Law::Pcmu as u8, &[0xff; 160][..]);
    // RFC 4733 2.3: event 5, the end bit with volume 10, and a duration of 800 samples.
    let event = (sequence + 1, EVENTS, &[5, 0x8a, 3, 32][..]);

    for (sequence, payload_type, payload) in [audio, event] {
        // An RTP header of version 2, whose SSRC is any four bytes (RFC 3550 5.1).
        let header = [[0x80, payload_type], sequence.to_be_bytes()].concat();
        let timestamp = (u32::from(sequence) * 800 + 800).to_be_bytes();
        let packet = [&header, &timestamp[..], b"ssrc", payload].concat();
        let _ = socket.send_to(&packet, to).await; // A send error is treated as packet loss.
    }
}

/// The result of checks that have found no fault.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Checked {
    Completely,
    /// The test session has failed, for example because the engine is full.
    Partly,
}

async fn diagnose(engine: &Engine) -> Result<Checked, DtmfFault> {
    let config = engine.resolved_config();
    if engine.is_connected() && !config.needs_digits {
        return Ok(Checked::Completely);
    }

    let mut connection = Connection::open(&config).await?;
    connection.check_protocol(engine).await?;
    if !config.needs_digits {
        return Ok(Checked::Completely);
    }

    // With a client and a call ID prefix of its own, the test leaves no trace in the engine's
    // state and counters on any member.
    let prefix = format!("dtmf-test-{}", engine.ng.new_cookie());
    let Ok(tester) = Engine::open(&config, &prefix).await else {
        return Ok(Checked::Partly);
    };
    tokio::select! {
        () = tester.ng.listen() => Ok(Checked::Partly),
        reports = test_reports(&tester, &mut connection) => match reports {
            Ok(Reports::Missing) => Err(DtmfFault::NotReported),
            Ok(_) => Ok(Checked::Completely),
            Err(_) => Ok(Checked::Partly),
        },
    }
}

/// Examines the engine after each new connection, and while it has none or has a fault.
pub(super) async fn monitor(engine: Arc<Engine>) {
    let path = &engine.dtmf_path;
    let mut misses = 0;
    let mut checked_at = Instant::now();
    let mut is_incomplete = false;

    loop {
        let has_changed = timeout(CHECK_INTERVAL, path.changed.notified()).await;
        if !engine.is_up() || !engine.is_in_use() {
            misses = 0;
            // The check of a new connection waits until the engine is found to be up.
            if has_changed.is_ok() {
                sleep(CHECK_INTERVAL).await;
                path.check_again();
            }
            continue;
        }

        misses = if engine.is_connected() { 0 } else { misses + 1 };
        let previous = path.fault();
        let is_due = match previous {
            _ if has_changed.is_ok() && (engine.is_connected() || previous.is_some()) => true,
            Some(_) => checked_at.elapsed() >= RECHECK_INTERVAL,
            None if is_incomplete && checked_at.elapsed() >= RECHECK_INTERVAL => true,
            None => misses >= MISSES_MIN,
        };
        if !is_due {
            continue;
        }

        let result = diagnose(&engine).await;
        checked_at = Instant::now();
        is_incomplete = result == Ok(Checked::Partly);

        // The engine may have failed or stalled during the check.
        let is_refuted = engine.is_connected() && result != Err(DtmfFault::NotReported);
        let fault = result.err().filter(|_| engine.is_up() && !is_refuted);
        *locked(&path.fault) = fault;

        let address = engine.config().name();
        match fault {
            _ if fault == previous => {}
            Some(fault) => tracing::warn!(%address, "media engine: {}", fault.advice()),
            None => tracing::info!(%address, "media engine: the fault of DTMF has gone"),
        }
    }
}
