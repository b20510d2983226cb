//! The scenario of `rehearse` and `demo --app`: callers record audio while an application, a node
//! and a media server are killed in turn. The received audio is reported and checked after each
//! kill.
//!
//! The scenario is the same for every [`RehearsalTarget`], which determines how a component is
//! killed and what the callers should then receive. A *span* is a period in which a caller received
//! one class of audio, such as a tone, silence or no packets.

use std::net::SocketAddr;
use std::path::Path;
use std::time::{Duration, Instant};

use callring_proto::sip::Method;
use callring_proto::sip::dialog::next_hop_of;

use crate::tools::ToolError;
use crate::tools::output::Printer;
use crate::tools::phone::{AckRule, CallState, End};
use crate::tools::process::{NodeProcess, Server};
use crate::tools::rtp_ua::{CALL, Caller, host_towards};
use crate::tools::tones::AudioClass;

/// The number of consecutive packets that distinguishes audio from a click.
const AUDIO_PACKETS_MIN: usize = 5;
/// With more spans than this, as in speech, only the totals are printed.
const SPANS_MAX: usize = 6;

/// The component to kill.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Victim {
    Application,
    Node,
    Engine,
}

/// A process of a local cluster that has been killed.
pub(crate) struct KilledProcess {
    description: String,
    pid: u32,
    pub(crate) at: Instant,
}

impl KilledProcess {
    /// Kills an auxiliary server.
    pub(crate) fn server(server: &Server, description: &str) -> Self {
        Self {
            description: description.to_owned(),
            pid: server.pid(),
            at: server.kill(),
        }
    }

    /// Kills a node. `role` describes its part in the call.
    pub(crate) fn node(node: &mut NodeProcess, role: &str) -> std::io::Result<Self> {
        Ok(Self {
            description: format!("{}, {role}", node.name()),
            pid: node.pid(),
            at: node.kill()?,
        })
    }

    pub(crate) fn print(&self, printer: &Printer) {
        let Self {
            description, pid, ..
        } = self;
        printer.print("kill", &format!("SIGKILL to {description}, pid {pid}"));
    }
}

/// A cluster in which a rehearsal injects failures.
pub(crate) trait RehearsalTarget {
    /// Kills the `victim` that serves the first caller, and makes the callers send DTMF. Returns
    /// the time of the kill, or `None` if this component is skipped.
    fn kill(
        &mut self,
        victim: Victim,
        rehearsal: &Rehearsal<'_>,
    ) -> Result<Option<Instant>, ToolError>;

    /// Returns the frequency that callers should be receiving, or `None` for any audio.
    fn expected_tone(&self) -> Option<u32>;

    /// Returns the frequency that callers send, or 0 for silence.
    fn sent_tone(&self) -> u32 {
        0
    }
}

/// The parameters of a rehearsal.
pub(crate) struct Script<'a> {
    pub(crate) uri: String,
    /// At least one node. INVITEs go to the first, and a BYE tries each until one responds.
    pub(crate) via: Vec<SocketAddr>,
    pub(crate) calls: u32,
    /// How long to wait for audio.
    pub(crate) timeout: Duration,
    pub(crate) max_gap: Option<Duration>,
    /// The file for the audio that the first caller received.
    pub(crate) wav: Option<&'a Path>,
}

/// A running rehearsal with at least one caller.
pub(crate) struct Rehearsal<'a> {
    pub(crate) callers: Vec<Caller>,
    pub(crate) printer: &'a Printer,
    script: &'a Script<'a>,
}

/// The result of the kills.
enum KillsOutcome {
    /// Every call survived the failures of these components.
    Survived(Vec<&'static str>),
    /// A call failed at the described stage.
    Failed(String),
}

/// The state of the wait for one caller's audio.
#[derive(Clone, Copy, PartialEq, Eq)]
enum AudioWait {
    Pending,
    Received,
    CallEnded,
}

/// The event that ends the wait for a BYE at one node.
#[derive(PartialEq, Eq)]
enum ByeProgress {
    /// It has a final response, or has timed out.
    Completed,
    Retransmitted,
}

/// Runs the rehearsal. Returns true if every caller received the expected audio and could hang up.
pub(crate) fn run(
    target: &mut dyn RehearsalTarget,
    script: &Script<'_>,
    printer: &Printer,
) -> Result<bool, ToolError> {
    let host = host_towards(script.via[0])?;
    let callers = (0..script.calls)
        .map(|_| Caller::new(host, target.sent_tone()))
        .collect::<Result<_, _>>()?;
    let rehearsal = Rehearsal {
        callers,
        printer,
        script,
    };

    let result = rehearsal.run_kills(target);
    let ended = rehearsal.hang_up();

    if let Some(path) = script.wav {
        let name = path.display();
        std::fs::write(path, rehearsal.callers[0].wav())
            .map_err(|error| ToolError(format!("{name}: {error}")))?;
        printer.print(
            "listen",
            &format!("{name} has the audio that caller 1 received"),
        );
    }

    let (passed, text) = match result? {
        KillsOutcome::Survived(_) if !ended => {
            (false, "failed: not every call could be hung up".to_owned())
        }
        KillsOutcome::Survived(components) => (
            true,
            format!(
                "passed: every call survived the failure of its {}",
                components.join(", its ")
            ),
        ),
        KillsOutcome::Failed(stage) => (false, format!("failed {stage}")),
    };
    printer.print("result", &text);
    Ok(passed)
}

impl Rehearsal<'_> {
    /// Places the calls and kills each component in turn. Nothing more is killed after a failure.
    fn run_kills(&self, target: &mut dyn RehearsalTarget) -> Result<KillsOutcome, ToolError> {
        let Script {
            uri, via, calls, ..
        } = self.script;
        let start = Instant::now();
        self.printer.print("call", &format!("{calls} to {uri}"));
        for caller in &self.callers {
            caller.phone().invite_uri(uri, via[0], AckRule::Source);
        }
        if !self.check_audio(start, target.expected_tone(), None) {
            return Ok(KillsOutcome::Failed(
                "before anything was killed".to_owned(),
            ));
        }

        let mut survived = Vec::new();
        for (victim, name) in [
            (Victim::Application, "application"),
            (Victim::Node, "node"),
            (Victim::Engine, "media engine"),
        ] {
            let Some(killed) = target.kill(victim, self)? else {
                continue;
            };
            if !self.check_audio(killed, target.expected_tone(), self.script.max_gap) {
                return Ok(KillsOutcome::Failed(format!("after the {name} was killed")));
            }
            survived.push(name);
        }
        Ok(KillsOutcome::Survived(survived))
    }

    pub(crate) fn send_dtmf(&self, key: char) {
        self.printer.print("", &format!("DTMF {key} is sent"));
        self.callers.iter().for_each(|caller| caller.press(key));
    }

    /// Waits until each caller has an established call with the given tone, or with any audio for
    /// `None`. Returns which callers do.
    pub(crate) fn wait_for_audio(&self, tone: Option<u32>) -> Vec<bool> {
        let since = Instant::now();
        let is_expected =
            |class: AudioClass| tone.map_or(class.is_audible(), |hz| class == AudioClass::Note(hz));
        // A tone must last longer than other audio. In the IVR menu, each digit selects the next
        // tone, so a tone that soon changes again means that a digit was processed twice.
        let packets_needed = if tone.is_some() {
            5 * AUDIO_PACKETS_MIN
        } else {
            AUDIO_PACKETS_MIN
        };

        let mut states = vec![AudioWait::Pending; self.callers.len()];
        while states.contains(&AudioWait::Pending) && since.elapsed() < self.script.timeout {
            std::thread::sleep(Duration::from_millis(10));
            for (caller, wait) in self.callers.iter().zip(&mut states) {
                match call_state(caller) {
                    CallState::Ended(_) => *wait = AudioWait::CallEnded,
                    // `hears` counts the latest consecutive packets with the expected audio.
                    CallState::Answered if caller.hears(since, is_expected) >= packets_needed => {
                        *wait = AudioWait::Received;
                    }
                    _ => {}
                }
            }
        }

        states
            .into_iter()
            .map(|wait| wait == AudioWait::Received)
            .collect()
    }

    /// Prints the audio that each caller has received since `since`. Returns true if all of it is
    /// as expected.
    fn check_audio(&self, since: Instant, tone: Option<u32>, max_gap: Option<Duration>) -> bool {
        let mut passed = true;
        let audio = self.wait_for_audio(tone);
        for (index, (caller, has_audio)) in self.callers.iter().zip(audio).enumerate() {
            let spans = caller.heard(since);
            let fault = match call_state(caller) {
                CallState::Ended(End::Refused(status)) => Some(format!("rejected with {status}")),
                CallState::Calling | CallState::Ringing | CallState::Ended(End::Unreachable) => {
                    Some("no answer".to_owned())
                }
                CallState::Ended(_) => Some("the call has ended".to_owned()),
                CallState::Answered if !has_audio => Some(format!(
                    "no {}",
                    tone.map_or(AudioClass::Sound, AudioClass::Note)
                )),
                CallState::Answered => max_gap
                    .filter(|limit| longest_gap(&spans) > *limit)
                    .map(|limit| format!("a gap of more than {} ms", limit.as_millis())),
            };

            passed &= fault.is_none();
            let fault = fault
                .map(|reason| format!("; FAILED: {reason}"))
                .unwrap_or_default();
            self.printer.print(
                "",
                &format!(
                    "caller {} received {}{fault}",
                    index + 1,
                    describe_spans(&spans)
                ),
            );
        }

        passed
    }

    /// Hangs up all calls. Returns true if all were established and ended normally.
    fn hang_up(&self) -> bool {
        let ended = self
            .callers
            .iter()
            .filter(|caller| self.end_call(caller))
            .count();
        self.printer.print(
            "hang up",
            &format!("{ended} of {} calls ended normally", self.callers.len()),
        );
        ended == self.callers.len()
    }

    /// Sends the BYE, and moves it to another node each time that it is retransmitted. Returns true
    /// if the call ends normally.
    fn end_call(&self, caller: &Caller) -> bool {
        let phone = caller.phone();
        let start = Instant::now();
        let call = phone.call(CALL);
        if call.state != CallState::Answered {
            return false;
        }

        let via = &self.script.via;
        let mut to = next_hop_of(&call.target, &call.routes)
            .address()
            .unwrap_or(via[0]);
        let bye = phone.request(CALL, Method::Bye, to);

        for next in via.iter().rev().cycle() {
            let transmissions_before = phone.exchange(bye).transmissions;
            phone.reroute(to, *next);
            to = *next;

            // Wait until the BYE has completed, or has been retransmitted to this node.
            let remaining = self.script.timeout.saturating_sub(start.elapsed());
            let progress = phone.wait(remaining, |agent| {
                let bye = agent.exchange(bye);
                if bye.outcome.is_some() {
                    Some(ByeProgress::Completed)
                } else if bye.transmissions > transmissions_before {
                    Some(ByeProgress::Retransmitted)
                } else {
                    None
                }
            });
            if progress != Some(ByeProgress::Retransmitted) {
                break;
            }
        }

        call_state(caller) == CallState::Ended(End::Local)
    }
}

fn call_state(caller: &Caller) -> CallState {
    caller.phone().look(|agent| agent.call(CALL).state)
}

fn longest_gap(spans: &[(AudioClass, Duration)]) -> Duration {
    spans
        .iter()
        .filter(|(class, _)| *class == AudioClass::Gap)
        .map(|(_, duration)| *duration)
        .max()
        .unwrap_or_default()
}

/// Lists the spans in order or, if there are many, the total duration of each class.
fn describe_spans(spans: &[(AudioClass, Duration)]) -> String {
    let list = |spans: &[(AudioClass, Duration)]| {
        let texts = spans
            .iter()
            .map(|(class, duration)| format!("{class} {:.2} s", duration.as_secs_f64()));
        texts.collect::<Vec<_>>().join(", ")
    };

    match spans.len() {
        0 => return "nothing".to_owned(),
        1..=SPANS_MAX => return list(spans),
        _ => {}
    }

    let mut sums: Vec<(AudioClass, Duration)> = Vec::new();
    for &(class, duration) in spans {
        match sums.iter_mut().find(|(other, _)| *other == class) {
            Some((_, sum)) => *sum += duration,
            None => sums.push((class, duration)),
        }
    }

    format!(
        "in total {}; longest gap {:.2} s",
        list(&sums),
        longest_gap(spans).as_secs_f64()
    )
}
