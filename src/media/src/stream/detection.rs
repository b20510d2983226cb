//! Runs the audio stream that detects a machine, at the member that has the stream's RTP socket
//! (SIP.md S12.4). The result is reported as the stream's end.

use std::net::UdpSocket;
use std::sync::Arc;

use callring_apps::detection::{AnsweredBy, DetectionOptions, DetectionStage};
use callring_apps::media_commands::{Release, StreamPhase};
use callring_runtime::util::locked;
use callring_stream::{Finding, MachineDetector, Thresholds};

use super::host::HostedStream;
use super::listener::Listener;
use super::ticks::Ticks;

/// Returns what the call is told of a finding.
fn stage_of(finding: Finding, options: &DetectionOptions) -> Option<DetectionStage> {
    Some(DetectionStage::Done(match finding {
        Finding::Undecided => return None,
        Finding::Fax => AnsweredBy::Fax,
        Finding::Silence => AnsweredBy::Unknown,
        // The few words may have been the end of a long greeting.
        Finding::Person if options.is_renewed => AnsweredBy::Unknown,
        Finding::Person => AnsweredBy::Human,
        _ if !options.awaits_message_end => AnsweredBy::MachineStart,
        Finding::Greeting => return Some(DetectionStage::Greeting),
        Finding::Beep => AnsweredBy::MachineEndBeep,
        Finding::GreetingEnded if options.is_renewed => AnsweredBy::MachineEndOther,
        Finding::GreetingEnded => AnsweredBy::MachineEndSilence,
    }))
}

/// Runs until the call no longer uses the stream.
pub(super) async fn run(
    stream: Arc<HostedStream>,
    socket: UdpSocket,
    mut options: DetectionOptions,
    mut ticks: Ticks,
) -> Result<!, Release> {
    options.is_renewed |= stream.params.resumes.is_some();
    let mut detector = MachineDetector::new(Thresholds {
        speech_ms: options.speech_ms,
        pause_ms: options.pause_ms,
        silence_ms: options.silence_ms,
    });
    if options.is_machine {
        detector.resume_greeting();
    }

    let mut listener = Listener::new(&stream, socket);
    let mut reported = None;
    loop {
        ticks.next().await;
        let now = ticks.now();
        let has_route = listener.update(&mut locked(&stream.state), now)?;
        if has_route && !matches!(reported, Some(DetectionStage::Done(_))) {
            listener.receive(now, |packet, events| {
                detector.on_packet(packet, events, now);
            });
            let stage = match stage_of(detector.on_tick(now), &options) {
                done @ Some(DetectionStage::Done(_)) => done,
                _ if now >= options.max_ms => Some(DetectionStage::Done(AnsweredBy::Unknown)),
                stage => stage,
            };

            if std::mem::replace(&mut reported, stage) != stage {
                let mut state = locked(&stream.state);
                state.report.detection = stage;
                if stage != Some(DetectionStage::Greeting) {
                    state.status.phase = StreamPhase::Closed;
                }
                listener.reporter.state.on_report();
            }
        }
        listener.reporter.on_tick(now)?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detector_that_has_missed_audio_finds_no_person() {
        let stage = |finding, awaits_message_end, is_renewed| {
            let options = DetectionOptions {
                awaits_message_end,
                is_renewed,
                ..DetectionOptions::default()
            };
            stage_of(finding, &options).unwrap()
        };

        let done = DetectionStage::Done;
        assert_eq!(
            stage(Finding::Person, false, false),
            done(AnsweredBy::Human)
        );
        assert_eq!(
            stage(Finding::Person, false, true),
            done(AnsweredBy::Unknown)
        );
        assert_eq!(
            stage(Finding::Beep, false, true),
            done(AnsweredBy::MachineStart)
        );
        assert_eq!(
            stage(Finding::Greeting, true, true),
            DetectionStage::Greeting
        );
        assert_eq!(
            stage(Finding::GreetingEnded, true, true),
            done(AnsweredBy::MachineEndOther)
        );
    }
}
