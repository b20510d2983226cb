//! Checks that the media engines respond, and that they can serve a call.
//!
//! Each engine gets a test call without SIP, made with the code that real calls use. It bridges two
//! lines, and taps one if an application needs recordings. Another session then sends a digit over
//! RTP, to see whether the engine reports it.

use std::sync::Arc;
use std::time::Duration;

use callring_apps::media_commands::{LineId, MediaProfile, RecordingActivity, SpooledRecording};
use callring_runtime::util::Finding;
use tokio::time::timeout;

use crate::engine::dtmf_path::{self, Connection, Reports};
use crate::engine::health::ping_once;
use crate::engine::resolve::resolve;
use crate::engine::sdp::{EndpointSdp, Law, event_payload_type, inner_sdp};
use crate::engine::{
    DISCARD_ADDR, DtmfFault, Engine, EngineConfig, EngineSession, MediaError, segment_path,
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

impl From<DtmfFault> for Problem {
    fn from(fault: DtmfFault) -> Self {
        Self::Warning(fault.advice())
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

    let engine = Engine::open(&config, "preflight").await;
    let engine = Arc::new(engine.map_err(|error| warning(&error))?);
    tokio::select! {
        () = engine.ng.listen() => {}
        result = test_call(&engine, records) => result?,
    }
    Ok(())
}

/// Sets up a call with the commands that applications use, and deletes it whatever the result.
async fn test_call(engine: &Arc<Engine>, records: bool) -> Result<(), Problem> {
    let mut lines = Lines {
        session: EngineSession::for_test_call(engine),
        table: &mut LineTable::default(),
    };

    let call = async {
        set_up(engine, &mut lines).await?;
        if records {
            check_recording(&mut lines).await?;
        }
        Ok(())
    };

    let result = timeout(CALL_TIMEOUT, call).await;
    // Delete the session without a delay.
    let _ = timeout(TIMEOUT, lines.session.free(0)).await;
    let timed_out = "it responds to pings, but not to the commands of a test call";
    result.unwrap_or_else(|_| Err(Problem::Failure(timed_out.into())))?;

    check_dtmf(engine).await?;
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

/// Checks that the engine's digits reach this node.
async fn check_dtmf(engine: &Engine) -> Result<(), Problem> {
    let mut connection = Connection::open(&engine.resolved_config()).await?;
    connection.check_protocol(engine).await?;

    match dtmf_path::test_reports(engine, &mut connection).await? {
        Reports::Arrive => Ok(()),
        Reports::Missing => Err(DtmfFault::NotReported.into()),
        Reports::NotTested(to) => Err(warning(&format!(
            "RTP from this node does not reach {to}, so DTMF reports are not checked and the \
             `dtmf` command has no effect"
        ))),
    }
}
