//! The task of relayed calls: passes one UA's SDP through the engine and returns the SDP for the
//! other. Codecs are not changed.
//!
//! A relay *session* is a pair of tags on an engine, one for the caller and one for a callee. A
//! call has several when it forks or is transferred. The task has no state of its own: the call
//! keeps a [`RelayMemo`] for each session, and passes it with each request.
//!
//! A session's *sibling* is the other session that its call currently has, for callees that need
//! another kind of offer.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use callring_apps::b2bua::media_relay::{
    CallSide, KeyExchange, LegProfile, RelayContext, RelayOp, RelayRequest, RelayTone, RelayedSdp,
    TASK,
};
use callring_apps::media_commands::{MediaResponse, RINGING, StepResult};
use callring_proto::app::TaskRun;
use callring_proto::base::extension::{ExtensionError, to_vec};
use callring_runtime::service_errors::{Service, ServiceErrors, ServiceKind};
use callring_runtime::tasks::Tasks;
use callring_runtime::util::locked;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::engine::{Engine, EngineId, EngineSession, Engines, MediaError};
use crate::prompt::PromptCache;
use crate::prompt::player::{self, Player};

/// The SRTP suites that an engine adds to an SDES offer unless they are disabled. They take a
/// kilobyte per stream, and two of them do not encrypt.
const SUITES: &str = "AEAD_AES_256_GCM AEAD_AES_128_GCM AES_256_CM_HMAC_SHA1_80 \
    AES_256_CM_HMAC_SHA1_32 AES_192_CM_HMAC_SHA1_80 AES_192_CM_HMAC_SHA1_32 \
    AES_CM_128_HMAC_SHA1_32 F8_128_HMAC_SHA1_80 F8_128_HMAC_SHA1_32 NULL_HMAC_SHA1_80 \
    NULL_HMAC_SHA1_32";

/// The suite that every SDES endpoint supports (RFC 4568 6.2).
const DEFAULT_SUITE: &str = "AES_CM_128_HMAC_SHA1_80";

/// The length of a digit that the engine inserts, and of the pause after it.
const DIGIT_MS: u32 = 160;
const DIGIT_PAUSE_MS: u32 = 100;

/// Locates a relay session: a pair of tags in the call's entry on an engine.
#[derive(Clone, Copy)]
pub(super) struct RelayMemo {
    pub(super) engine: EngineId,
    /// The number of the request that created the session. It is part of the callee's tag.
    pub(super) number: u32,
    /// It is `None` for a session that release 3bb3eee has created.
    pub(super) branch: Option<Branch>,
}

/// The state of a session that the engine treats as one branch of a forked call. Branches share the
/// caller's ports.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct Branch {
    /// The number in the caller's tag.
    pub(super) caller: u32,
    /// Whether the engine knows the callee's tag. Until then, `via-branch` identifies the callee.
    has_tag: bool,
}

impl RelayMemo {
    /// Starts a session. It shares the caller's tag with a `sibling` on the same engine.
    pub(super) fn new(engine: EngineId, number: u32, sibling: Option<Self>) -> Self {
        let caller = sibling
            .filter(|sibling| sibling.engine == engine)
            .and_then(|sibling| sibling.branch)
            .map_or(number, |branch| branch.caller);
        let branch = Some(Branch {
            caller,
            has_tag: false,
        });

        Self {
            engine,
            number,
            branch,
        }
    }

    fn caller_tag(self) -> String {
        let caller = self.branch.map_or(self.number, |branch| branch.caller);
        format!("caller-{caller}")
    }

    fn callee_tag(self) -> String {
        format!("callee-{}", self.number)
    }

    fn tag_of(self, side: CallSide) -> String {
        match side {
            CallSide::Caller => self.caller_tag(),
            CallSide::Callee => self.callee_tag(),
        }
    }

    fn lacks_callee_tag(self) -> bool {
        self.branch.is_some_and(|branch| !branch.has_tag)
    }
}

/// A session, and the result of the request that was just executed on it.
struct Executed {
    memo: RelayMemo,
    result: Result<StepResult, MediaError>,
}

/// Adds the task that executes a [`RelayRequest`].
pub(crate) fn add(tasks: Tasks, engines: &Engines, prompts: Arc<PromptCache>) -> Tasks {
    let engines = engines.clone();
    let errors = tasks.errors().clone();
    let hold = Arc::new(HoldPlayer { prompts, errors });

    // A fenced task runs only while no other member may have taken its call over.
    let tasks = tasks.fenced(&[TASK]);
    tasks.with(TASK, move |task| run(engines.clone(), hold.clone(), task))
}

/// Plays a route's `hold` file to the caller during a *redial*, in which the call dials a
/// replacement for a callee that has failed. It also plays the ringback tone of a transfer.
struct HoldPlayer {
    prompts: Arc<PromptCache>,
    errors: ServiceErrors,
}

impl HoldPlayer {
    /// The time that a prompt must fill, which is the limit of a redial.
    const DURATION_MS: u32 = 30_000;
    /// The same for the ringback tone, which is the default ring timeout of a transfer.
    const RINGBACK_MS: u32 = 300_000;

    /// Plays the file at `path` to `tag`, or stops it if `path` is empty. The call continues after
    /// a failure.
    async fn play(
        &self,
        engine: Arc<Engine>,
        mut session: EngineSession<'_>,
        tag: &str,
        path: &str,
    ) {
        let began = tokio::time::Instant::now();
        let key = session.key;
        if path.is_empty() {
            // This fails if nothing is playing.
            let _ = player::stop(&mut session, tag).await;
            return;
        }

        let service = Service::new(ServiceKind::Prompt, &path);
        let errors = self.errors.clone();
        let failing = service.clone();
        let report = move |error: &MediaError| errors.report(&failing, Some(key), error);
        let player = Player::new(engine, &mut session, tag.to_owned(), report);

        let play = async {
            let audio = self.prompts.file(path).await.map_err(MediaError::Refused)?;
            let duration_ms = match path {
                RINGING => Self::RINGBACK_MS,
                _ => Self::DURATION_MS,
            };
            player.start_loop(audio, duration_ms).await
        };
        match play.await {
            Ok(()) => self.errors.succeeded(&service, began),
            // A quick answer or a hang-up may have deleted the endpoint meanwhile.
            Err(_) if session.query_stream(tag).await.is_err() => {}
            Err(error) => self.errors.report(&service, Some(key), &error),
        }
    }

    /// Plays a tone to one side of a session. The call continues after a failure.
    async fn play_tone(
        &self,
        engine: Arc<Engine>,
        mut session: EngineSession<'_>,
        memo: RelayMemo,
        tone: RelayTone,
    ) {
        let key = session.key;
        match tone {
            RelayTone::Ringback(recipient) => {
                // The transferor's hold music would be interleaved with the tone. The command fails
                // if the transfer has already ended, and has deleted the session.
                let transferor = json!({"from-tag": memo.tag_of(recipient.opposite())});
                if session.request("block media", transferor).await.is_ok() {
                    self.play(engine, session, &memo.tag_of(recipient), RINGING)
                        .await;
                }
            }
            RelayTone::Digit(recipient, digit) => {
                // The engine inserts the digit into the audio that comes from this tag.
                let fields = json!({
                    "from-tag": memo.tag_of(recipient.opposite()),
                    "code": digit.to_string(),
                    "duration": DIGIT_MS,
                    "pause": DIGIT_PAUSE_MS,
                });
                if let Err(error) = session.request("play DTMF", fields).await {
                    tracing::warn!(?key, %error, "cannot convert a digit from INFO to RTP");
                }
            }
        }
    }
}

async fn run(
    engines: Engines,
    hold: Arc<HoldPlayer>,
    run: TaskRun,
) -> Result<Vec<u8>, ExtensionError> {
    let (request, context) = RelayRequest::decode(&run.task.payload)?;
    let sibling = RelayMemo::decode(&context.sibling)?;

    let executed = match RelayMemo::decode(&request.memo)? {
        Some(memo) => {
            let result = execute(&engines, &run, &request, &context, memo).await;
            Some(Executed { memo, result })
        }
        None => create(&engines, &run, &request, &context, sibling).await,
    };
    let Some(Executed { mut memo, result }) = executed else {
        // No engine has taken the new session, so there is no memo to return.
        return Ok(to_vec(&MediaResponse {
            memo: Vec::new(),
            result: StepResult::Lost,
        }));
    };

    if result.is_ok()
        && let Some(engine) = engines.arc_by_id(memo.engine)
    {
        if context.is_optional {
            locked(&engine.optional_calls).insert(run.key);
        }
        if context.is_monitored {
            locked(&engine.inactivity_checked_calls).insert(run.key);
        }

        // A request that creates its session starts no hold prompt.
        if let Some(path) = context.hold
            && !request.memo.is_empty()
        {
            let session = EngineSession::new(engine, &run, request.number);
            hold.play(engine.clone(), session, &memo.caller_tag(), &path)
                .await;
        }
        if let Some(tone) = context.tone {
            let session = EngineSession::new(engine, &run, request.number);
            hold.play_tone(engine.clone(), session, memo, tone).await;
        }
    }

    let result = match result {
        Ok(result) => result,
        Err(MediaError::Lost | MediaError::Full(_)) => StepResult::Lost,
        Err(MediaError::Refused(reason)) => StepResult::Refused(reason),
    };

    // The engine learns the callee's tag from the callee's first SDP.
    if let RelayOp::Offer(sdp) | RelayOp::Answer(sdp) = &request.op
        && let StepResult::Described(_) = result
        && let Some(branch) = &mut memo.branch
    {
        branch.has_tag |= sdp.by == CallSide::Callee;
    }

    let memo = memo.encode();
    Ok(to_vec(&MediaResponse { memo, result }))
}

/// Executes the first request of a session on the first engine that is not full. Returns `None` if
/// there is no such engine.
async fn create(
    engines: &Engines,
    run: &TaskRun,
    request: &RelayRequest,
    context: &RelayContext,
    sibling_memo: Option<RelayMemo>,
) -> Option<Executed> {
    let sibling_engine = sibling_memo.map(|memo| memo.engine);
    let mut candidates = engines.candidates(run.key, &[]);

    // The caller keeps its port only if both sessions are on one engine.
    candidates.sort_by_cached_key(|engine| {
        let is_preferred = Some(engine.id()) == sibling_engine && engine.accepts_calls();
        !is_preferred // `false` sorts first.
    });

    for engine in candidates {
        let memo = RelayMemo::new(engine.id(), request.number, sibling_memo);
        match execute(engines, run, request, context, memo).await {
            // A full engine may have deleted the whole call, including the sibling session. The
            // call stays tracked there, so that the health check reports that loss to it.
            Err(MediaError::Full(_)) if Some(engine.id()) == sibling_engine => {}
            Err(MediaError::Full(_)) => drop(locked(&engine.tracked_calls).remove(&run.key)),
            result => return Some(Executed { memo, result }),
        }
    }

    None
}

async fn execute(
    engines: &Engines,
    run: &TaskRun,
    request: &RelayRequest,
    context: &RelayContext,
    memo: RelayMemo,
) -> Result<StepResult, MediaError> {
    let profile = context.profile.as_ref();
    let engine = engines.by_id(memo.engine).ok_or(MediaError::Lost)?;
    let operation = &request.op;

    // `Attend` checks that the session is intact, and this one does not exist yet.
    if *operation == RelayOp::Attend && request.memo.is_empty() {
        return Ok(StepResult::Nothing);
    }
    if let RelayOp::Offer(sdp) | RelayOp::Answer(sdp) = operation {
        engines.reject_control_ports(targets(&without_stray_bytes(&sdp.description)))?;
    }

    let mut session = EngineSession::new(engine, run, request.number);
    let (command, mut fields) = match operation {
        RelayOp::Offer(sdp) => ("offer", offer_fields(sdp, profile, memo)),
        RelayOp::Answer(sdp) => ("answer", answer_fields(sdp, profile, memo)),
        RelayOp::Attend if engines.keeps(engine, run.key).await => return Ok(StepResult::Nothing),
        RelayOp::Attend => return Err(MediaError::Lost),
        RelayOp::Free { others } => {
            free(session, memo, others).await?;
            return Ok(StepResult::Nothing);
        }
    };

    if context.inserts_digits
        && let Some(flags) = fields["flags"].as_array_mut()
    {
        flags.push("inject-DTMF".into());
    }

    session
        .describe(command, fields)
        .await
        .map(StepResult::Described)
}

/// Deletes the call on the engine, or only this session if another continues there. `others` has
/// the memos of the call's sessions that continue.
async fn free(
    mut session: EngineSession<'_>,
    memo: RelayMemo,
    others: &[Vec<u8>],
) -> Result<(), MediaError> {
    let others = others
        .iter()
        .filter_map(|bytes| RelayMemo::decode(bytes).transpose())
        .collect::<Result<Vec<_>, _>>()
        .map_err(|error| MediaError::Refused(format!("damaged memo: {error}")))?;
    let on_engine = Vec::from_iter(others.iter().filter(|other| other.engine == memo.engine));
    let shares_caller = |other: &&RelayMemo| other.caller_tag() == memo.caller_tag();

    if on_engine.is_empty() {
        // No other session uses this engine, so the whole call is deleted, without a delay.
        session.free(0).await;
    } else if on_engine.iter().any(shares_caller) {
        // The branch's ports would otherwise still forward to the caller.
        let tag = memo.callee_tag();
        let branch = json!({"from-tag": tag, "via-branch": tag, "delete-delay": 0});
        session.sample_quality().await;
        session.request("delete", branch).await?;
    } else if memo.branch.is_some() {
        // After a transfer, the transferee would otherwise still get the transferor's audio.
        let pair = json!({"from-tag": memo.caller_tag(), "delete-delay": 0});
        session.sample_quality().await;
        session.request("delete", pair).await?;
    }

    Ok(())
}

/// Returns every combination of an address and a port in the SDP, since the engine decides how they
/// pair.
fn targets(description: &str) -> impl Iterator<Item = SocketAddr> {
    let hosts = description
        .split([' ', '/', '\r', '\n'])
        .filter_map(|word| word.parse::<IpAddr>().ok());
    let ports: Vec<u16> = description
        .split(['\r', '\n'])
        .filter(|line| line.starts_with("m=") || line.starts_with("a=rtcp:"))
        .flat_map(|line| line.split(|c: char| !c.is_ascii_digit()))
        .filter_map(|number| number.parse::<u16>().ok())
        .flat_map(|rtp| [rtp, rtp.saturating_add(1)])
        .collect();

    hosts.flat_map(move |host| {
        ports
            .clone()
            .into_iter()
            .map(move |port| (host, port).into())
    })
}

/// Removes the NUL bytes, trailing spaces and doubled spaces for which the engine would reject the
/// SDP.
fn without_stray_bytes(description: &str) -> String {
    let mut tidy = String::with_capacity(description.len());
    for line in description.replace('\0', "").lines() {
        match line.trim_end() {
            "" => continue,
            // A session without a name has a single space (RFC 8866 5.3).
            "s=" => tidy.push_str(line),
            line if line.starts_with("c=") || line.starts_with("m=") || line.starts_with("o=") => {
                tidy += &Vec::from_iter(line.split_whitespace()).join(" ");
            }
            line => tidy.push_str(line),
        }
        tidy.push_str("\r\n");
    }
    tidy
}

/// Builds the fields that the `offer` and `answer` commands have in common. In both, `from-tag` is
/// the tag of the `offerer`.
fn common_fields(sdp: &RelayedSdp, memo: RelayMemo, offerer: CallSide) -> Value {
    let caller_offers = offerer == CallSide::Caller;
    let (from_tag, to_tag) = if caller_offers {
        (memo.caller_tag(), memo.callee_tag())
    } else {
        (memo.callee_tag(), memo.caller_tag())
    };

    let mut fields = json!({
        "sdp": without_stray_bytes(&sdp.description),
        "from-tag": from_tag,
        "replace": ["origin", "session-connection"],
        // Keep the ports, so that one UA's address change does not affect the other.
        "flags": ["port-latching"],
        "ICE": if sdp.to_browser { "force" } else { "remove" },
    });
    if let Some(to_ipv6) = sdp.to_ipv6 {
        fields["address-family"] = if to_ipv6 { "IP6" } else { "IP4" }.into();
    }

    // As in SIP, an initial offer has a branch and no To tag, and its answer has both.
    let is_initial = caller_offers && memo.lacks_callee_tag();
    if is_initial {
        fields["via-branch"] = memo.callee_tag().into();
    }
    if !is_initial || sdp.by == CallSide::Callee {
        fields["to-tag"] = to_tag.into();
    }

    fields
}

/// Returns whether the leg encrypts under a protocol that does not require it (RFC 8643).
fn is_opportunistic(profile: &LegProfile) -> bool {
    profile.keys != KeyExchange::None && !profile.protocol.contains("SAVP")
}

/// Builds the fields of an `answer` command. The engine derives the protocol from the offer.
fn answer_fields(sdp: &RelayedSdp, profile: Option<&LegProfile>, memo: RelayMemo) -> Value {
    let offerer = match sdp.by {
        CallSide::Caller => CallSide::Callee,
        CallSide::Callee => CallSide::Caller,
    };

    let mut fields = common_fields(sdp, memo, offerer);
    if profile.is_some_and(is_opportunistic) {
        fields["OSRTP"] = json!(["accept"]);
    }
    fields
}

/// Returns the sides on which the engine uses ICE lite, so that a browser is always the controlling
/// agent. With full ICE, restarting one stream causes a role conflict that stops the others.
///
/// `backward` is the engine's name for the offerer's side, and `forward` for the recipient's.
fn ice_lite(offer: &RelayedSdp, recipient: Option<&LegProfile>) -> Option<&'static str> {
    let backward = offer.is_webrtc() && !offer.description.contains("\na=ice-lite");
    let forward = offer.to_browser && !recipient.is_some_and(|profile| profile.is_ice_lite);

    match (backward, forward) {
        (true, true) => Some("both"),
        (true, false) => Some("backward"),
        (false, true) => Some("forward"),
        (false, false) => None,
    }
}

/// Builds the fields of an `offer` command. `profile` has the transport protocol and the key
/// exchange that the offer's recipient must keep.
fn offer_fields(sdp: &RelayedSdp, profile: Option<&LegProfile>, memo: RelayMemo) -> Value {
    let mut fields = common_fields(sdp, memo, sdp.by);
    let from_browser = sdp.is_webrtc();

    if from_browser && memo.branch.is_some() {
        // A browser becomes the DTLS client of a stream that a later offer takes out of its BUNDLE
        // group, so the engine must not have started a handshake there.
        fields["DTLS-reverse"] = "passive".into();
    }
    if memo.branch.is_some()
        && let Some(direction) = ice_lite(sdp, profile)
    {
        fields["ICE-lite"] = direction.into();
    }

    if sdp.to_browser {
        fields["transport-protocol"] = "UDP/TLS/RTP/SAVPF".into();
        fields["rtcp-mux"] = json!(["require"]);
        fields["SDES"] = json!(["off"]);
        return fields;
    }

    if from_browser {
        fields["transport-protocol"] = "RTP/AVP".into();
        fields["rtcp-mux"] = json!(["demux"]);
    }
    if let Some(profile) = profile {
        fields["transport-protocol"] = profile.protocol.as_str().into();
        if is_opportunistic(profile) {
            fields["OSRTP"] = json!(["offer"]);
        }
    }

    let keys = profile.map(|profile| profile.keys);
    if keys == Some(KeyExchange::Dtls) {
        fields["SDES"] = json!(["off"]);
    } else if keys == Some(KeyExchange::Sdes) || !sdp.description.contains("\na=fingerprint:") {
        fields["DTLS"] = "off".into();
        let suite = profile
            .and_then(|profile| profile.suite.as_deref())
            .unwrap_or(DEFAULT_SUITE);
        fields["SDES"] = disabled_suites(&sdp.description, suite);
    }

    fields
}

/// Returns the `SDES` flags that disable the suites which the engine would add to `offer`, except
/// `kept`, which the recipient uses.
fn disabled_suites(offer: &str, kept: &str) -> Value {
    SUITES
        .split(' ')
        .chain([DEFAULT_SUITE])
        .filter(|suite| *suite != kept && !offer.contains(suite))
        .map(|suite| format!("no-{suite}"))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn engine_gets_sdp_without_stray_bytes() {
        let sloppy = "v=0 \r\ns= \nc=IN IP4  192.0.2.9 \r\n\r\nm=audio 4 RTP/AVP  0 \r\n\0";
        let tidy = "v=0\r\ns= \r\nc=IN IP4 192.0.2.9\r\nm=audio 4 RTP/AVP 0\r\n";
        assert_eq!(without_stray_bytes(sloppy), tidy);
    }

    #[test]
    fn every_stream_and_its_rtcp_is_a_target() {
        let is_target = |rest: &str| {
            let text = format!("c=IN IP4 192.0.2.9\r\nm=audio 4000 RTP/AVP 0\r\n{rest}\r\n");
            targets(&text).any(|target| target == ([10, 0, 0, 5], 2223).into())
        };
        assert!(is_target("m=video 2222 RTP/AVP 96\r\nc=IN IP4 10.0.0.5"));
        assert!(is_target("a=rtcp:2223 IN IP4 10.0.0.5"));
        assert!(!is_target("c=IN IP4 10.0.0.5\r\na=ssrc:2223"));
    }
}
