//! Checks that the media engines respond, and that they can serve a call.
//!
//! Each engine gets a test call without SIP, made with the code that real calls use. It bridges two
//! lines, taps one if an application needs recordings, and sends a digit over RTP to see whether
//! the engine reports it.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use callring_apps::media_commands::{LineId, MediaProfile, RecordingActivity, SpooledRecording};
use callring_runtime::util::Finding;
use serde_json::json;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::{sleep, timeout};

use crate::engine::health::ping_once;
use crate::engine::resolve::resolve;
use crate::engine::sdp::{EndpointSdp, Law, event_payload_type, inner_sdp};
use crate::engine::{
    DISCARD_ADDR, Engine, EngineConfig, EngineSession, MediaError, bencode, ng, segment_path,
};
use crate::line::line_table::LineTable;
use crate::line::lines::{Lines, ua_tag};
use crate::line::recorder_taps::TapPlan;
use crate::prompt::AudioFile;
use crate::prompt::player::Player;

const SUBJECT: &str = "media";
const TIMEOUT: Duration = Duration::from_secs(2);
/// The time limit for the whole test call.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// The telephone-event payload type of the test call's endpoints.
const EVENTS: u8 = 101;
/// The lines of the test call.
const CALLER: LineId = 1;
const CALLEE: LineId = 2;

/// Checks each engine. `records` is true if an application receives recordings.
pub async fn check(engines: &[EngineConfig], records: bool) -> Vec<Finding> {
    let mut findings = Vec::new();
    for engine in engines {
        let name = engine.name();
        findings.push(match check_engine(engine, records).await {
            Ok(()) => Finding::ok(SUBJECT, format!("{name} responds and served a test call")),
            Err(Problem::Warning(text)) => Finding::warn(SUBJECT, format!("{name}: {text}")),
            Err(Problem::Failure(text)) => Finding::fail(SUBJECT, format!("{name}: {text}")),
        });
    }
    findings
}

enum Problem {
    /// The engine may serve calls later, or serves them with a restriction.
    Warning(String),
    /// The engine lacks something that calls need.
    Failure(String),
}

impl From<MediaError> for Problem {
    fn from(error: MediaError) -> Self {
        match error {
            MediaError::Full(reason) => Self::Warning(format!(
                "it rejects new calls ({reason}); check its --max-sessions, load limits and port \
                 range"
            )),
            error => Self::Failure(format!(
                "a test call failed: {error}; see \"Versions\" in media.md"
            )),
        }
    }
}

fn warning(text: &(impl ToString + ?Sized)) -> Problem {
    Problem::Warning(text.to_string())
}

async fn check_engine(config: &EngineConfig, records: bool) -> Result<(), Problem> {
    let config = resolve(config).await.map_err(|error| warning(&error))?;

    let ping = ping_once(config.ng, "preflight");
    if !matches!(timeout(TIMEOUT, ping).await, Ok(Ok(()))) {
        return Err(warning(
            "no response; start rtpengine with --listen-ng on this address, and allow UDP to it",
        ));
    }

    let Ok(Ok(mut reports)) = timeout(TIMEOUT, TcpStream::connect(config.ng_tcp)).await else {
        return Err(warning(
            "cannot connect to ng_tcp, so no DTMF; start rtpengine with --listen-tcp-ng and \
             --dtmf-log-ng-tcp",
        ));
    };

    let engine = Engine::open(&config, "preflight").await;
    let engine = Arc::new(engine.map_err(|error| warning(&error))?);
    tokio::select! {
        () = engine.ng.listen() => {}
        result = test_call(&engine, &mut reports, records) => result?,
    }
    Ok(())
}

/// Sets up a call with the commands that applications use, and deletes it whatever the result.
async fn test_call(
    engine: &Arc<Engine>,
    reports: &mut TcpStream,
    records: bool,
) -> Result<(), Problem> {
    let mut lines = Lines {
        session: EngineSession::for_test_call(engine),
        table: &mut LineTable::default(),
    };

    let call = async {
        set_up(engine, &mut lines).await?;
        if records {
            check_recording(&mut lines).await?;
        }
        check_dtmf(&lines.session, reports).await
    };

    let result = timeout(CALL_TIMEOUT, call).await;
    // Delete the session without a delay.
    let _ = timeout(TIMEOUT, lines.session.free(0)).await;
    let timed_out = "it responds to pings, but not to the commands of a test call";
    result.unwrap_or_else(|_| Err(Problem::Failure(timed_out.into())))?;

    if segment_path::drops_fragments(engine).await {
        return Err(warning(segment_path::FRAGMENTS_DROPPED));
    }
    Ok(())
}

/// Answers a caller, plays a prompt, dials a callee with the other G.711 law, and bridges the two.
async fn set_up(engine: &Arc<Engine>, lines: &mut Lines<'_>) -> Result<(), MediaError> {
    let sdp = |law| EndpointSdp::parse(&inner_sdp(DISCARD_ADDR, law, &[EVENTS], "a=sendrecv"), &[]);

    let answer = lines.answer(CALLER, sdp(Law::Pcmu)?).await?;
    if event_payload_type(&answer) != Some(EVENTS) {
        let reason = "the media engine's answer lacks the offered telephone-event";
        return Err(MediaError::Refused(reason.into()));
    }

    // From 12.5, the engine can crash if `stop media` arrives as it reads the end of a prompt. The
    // prompt is therefore repeated for 32 s, which exceeds `CALL_TIMEOUT`, so it cannot end during
    // the test.
    let player = Player::new(engine.clone(), &mut lines.session, ua_tag(CALLER), |_| {});
    player.start_loop(AudioFile::silence(100), 32_000).await?;
    lines.stop(CALLER).await?;

    // The last argument selects IPv4.
    lines.offer(CALLEE, MediaProfile::Rtp, false).await?;
    lines.accept(CALLEE, sdp(Law::Pcma)?).await?;
    lines.bridge(CALLER, CALLEE).await?;
    lines.hide_digits(CALLER, true).await
}

/// Has the engine copy the caller's audio, as it does for a member that records.
async fn check_recording(lines: &mut Lines<'_>) -> Result<(), Problem> {
    let recording = SpooledRecording {
        number: 0,
        line: Some(CALLER),
        has_prompts: false,
        activity: RecordingActivity::Running,
        length_ms: 0,
    };
    let plan = TapPlan {
        recordings: vec![recording],
        targets: vec![DISCARD_ADDR],
    };
    let tapped = lines.set_tap_plan(plan).await;
    tapped.map_err(|error| warning(&format!("calls cannot be recorded: {error}")))
}

/// Sends a digit as the caller, and waits for the engine's report.
async fn check_dtmf(session: &EngineSession<'_>, reports: &mut TcpStream) -> Result<(), Problem> {
    let to = session.local_address(&ua_tag(CALLER)).await?;
    let socket = ng::socket(to).await.map_err(|error| warning(&error))?;

    let is_reported = tokio::select! {
        () = send_digits(&socket, to) => false,
        is_reported = read_report(session, reports) => is_reported,
    };

    let stream = session.query_stream(&ua_tag(CALLER)).await?;
    let received_packets = stream["stats"]["packets"].as_u64().unwrap_or(0);
    if !is_reported && received_packets == 0 {
        return Err(warning(&format!(
            "RTP from this node does not reach {to}, so DTMF reports are not checked and the \
             `dtmf` command has no effect"
        )));
    }
    if !is_reported {
        return Err(warning(
            "it does not report DTMF, so applications get no digits; start rtpengine with \
             --dtmf-log-ng-tcp",
        ));
    }
    Ok(())
}

/// Sends audio and the end of digit 5 in turn, for two seconds.
async fn send_digits(socket: &UdpSocket, to: SocketAddr) {
    for sequence in 0..100_u16 {
        let (payload_type, payload) = match sequence % 2 {
            0 => (Law::Pcmu as u8, &[0xff; 160][..]),
            // RFC 4733 2.3: event 5, the end bit with volume 10, and a duration of 800 samples.
            _ => (EVENTS, &[5, 0x8a, 3, 32][..]),
        };

        // An RTP header of version 2, whose SSRC is any four bytes (RFC 3550 5.1).
        let header = [[0x80, payload_type], sequence.to_be_bytes()].concat();
        let timestamp = (u32::from(sequence) * 800 + 800).to_be_bytes();
        let packet = [&header, &timestamp[..], b"ssrc", payload].concat();

        let _ = socket.send_to(&packet, to).await; // A send error is treated as packet loss.
        sleep(Duration::from_millis(20)).await;
    }
}

/// Returns true when the engine reports a digit of this call, and false if the connection ends.
async fn read_report(session: &EngineSession<'_>, reports: &mut TcpStream) -> bool {
    let engine = session.engine;
    let mut buffer = Vec::new();
    let ping = bencode::write(&engine.ng.new_cookie(), &json!({"command": "ping"}));
    let _ = reports.write_all(&ping).await; // The read fails too.

    while reports
        .read_buf(&mut buffer)
        .await
        .is_ok_and(|read| read > 0)
    {
        let mut rest = &buffer[..];
        while let Some((_, message, after)) = bencode::read(rest) {
            if engine.parse_call_key(&message["data"]["callid"]) == Some(session.key) {
                return true;
            }
            rest = after;
        }
        buffer.drain(..buffer.len() - rest.len());
    }
    false
}
