//! Forwards DTMF digits from the media engine to calls.
//!
//! The engine reports each digit to every cluster member over TCP. The call's owner passes the
//! digit to the call at once as a signal. A member with a replica of the call does so a moment
//! later, which makes it take the call over if the owner has failed.
//!
//! A call may thus get one digit from several members. Each digit therefore has a *mark*, a hash of
//! the engine's report that all members compute alike. All members send the digits in order, and
//! the call accepts each mark once. Digits are never logged.

use std::collections::{HashMap, VecDeque};
use std::io;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use callring_apps::media_commands::{DigitMark, LineId, MediaEvent};
use callring_proto::base::ids::CallId;
use callring_runtime::node::Node;
use callring_runtime::util::{locked, spawn};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::{Instant, interval, sleep, timeout};

use super::dtmf_receipt::Receipt;
use super::health::{CallRole, is_call_gone, role_for};
use super::{Engine, bencode, hash};

/// The prefix of a UA's tag. The number of its line follows. Digits from other tags are ignored.
pub(crate) const UA_TAG: &str = "phone";
/// How long a digit is kept.
const DIGIT_TTL: Duration = Duration::from_secs(10);
/// The maximum number of digits kept per call; more are dropped. It is below the number of marks
/// that a call remembers, so that the call still recognises each repeated digit.
const DIGITS_MAX: usize = 60;
/// The delay before a non-owner signals the call, before a retry, and before reconnecting.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// The ping interval on the TCP connection.
const PING_INTERVAL: Duration = Duration::from_secs(1);
/// The connection is closed after this many pings without a response.
const UNANSWERED_PINGS_MAX: u32 = 10;
/// Larger than any message on this connection.
const MESSAGE_MAX: usize = 65_536;

/// One digit that the UA of a line has sent.
#[derive(Clone, Copy, Debug)]
struct DtmfEvent {
    line: LineId,
    digit: char,
    mark: DigitMark,
    received_at: Instant,
    /// Whether the call has accepted it. It is still kept, so that an equal digit gets a new mark.
    delivered: bool,
}

#[derive(Debug, Default)]
struct CallDigits {
    events: VecDeque<DtmfEvent>,
    /// Whether a task is forwarding them.
    forwarding: bool,
}

/// The recent DTMF digits reported by one engine.
#[derive(Debug, Default)]
pub(crate) struct DtmfBuffer {
    calls: Mutex<HashMap<CallId, CallDigits>>,
    /// The number of digits that the engine has reported, for the metrics.
    pub(crate) received: AtomicU64,
}

/// The result of [`DtmfBuffer::record`].
#[derive(Clone, Copy, PartialEq, Eq)]
enum RecordOutcome {
    /// The event is not a digit from a UA.
    Ignored,
    /// A task is already forwarding the call's digits.
    Queued,
    /// The caller must start the task that forwards them.
    NeedsTask,
}

/// Returns the line and the digit in an engine's DTMF event, if a UA has sent it.
fn parse_event(data: &Value) -> Option<(LineId, char)> {
    let line = data["source_tag"].as_str()?.strip_prefix(UA_TAG)?;
    let code = usize::try_from(data["event"].as_u64()?).ok()?;
    Some((line.parse().ok()?, "0123456789*#ABCD".chars().nth(code)?))
}

impl DtmfBuffer {
    /// Records a DTMF event of this call.
    fn record(&self, call: CallId, data: &Value) -> RecordOutcome {
        let Some((line, digit)) = parse_event(data) else {
            return RecordOutcome::Ignored;
        };
        self.received.fetch_add(1, Relaxed);

        let mut calls = locked(&self.calls);
        let CallDigits { events, forwarding } = calls.entry(call).or_default();

        // Events have no sequence numbers, only a timestamp in seconds, so equal digits within a
        // second get consecutive marks. A member that connected during that second has missed some
        // of them. It uses only the lower marks, which the others have too, and so creates no
        // duplicate.
        let mut mark = hash(&[data.to_string().as_bytes()]);
        while events.iter().any(|event| event.mark == mark) {
            mark = mark.wrapping_add(1);
        }

        if events.len() < DIGITS_MAX {
            events.push_back(DtmfEvent {
                line,
                digit,
                mark,
                received_at: Instant::now(),
                delivered: false,
            });
        }

        if *forwarding {
            return RecordOutcome::Queued;
        }
        *forwarding = true;
        RecordOutcome::NeedsTask
    }

    /// Records that the call has received all digits up to `mark`.
    pub(crate) fn acknowledge(&self, call: CallId, mark: DigitMark) {
        if let Some(digits) = locked(&self.calls).get_mut(&call) {
            let latest_first = digits.events.iter_mut().rev();
            for event in latest_first.skip_while(|event| event.mark != mark) {
                event.delivered = true;
            }
        }
    }

    /// Returns the next digit to forward. `None` ends the forwarding task.
    fn next_pending(&self, call: CallId) -> Option<DtmfEvent> {
        let mut calls = locked(&self.calls);
        let digits = calls.get_mut(&call)?;
        digits
            .events
            .retain(|event| event.received_at.elapsed() < DIGIT_TTL);
        let next = digits.events.iter().find(|event| !event.delivered).copied();
        digits.forwarding = next.is_some();
        next
    }

    fn expire(&self) {
        locked(&self.calls).retain(|_, digits| {
            digits
                .events
                .retain(|event| event.received_at.elapsed() < DIGIT_TTL);
            digits.forwarding || !digits.events.is_empty()
        });
    }
}

/// Forwards a call's digits. A member without a replica keeps them, as it may still become the
/// owner.
async fn forward_digits(engine: Arc<Engine>, node: Node, call: CallId) {
    let is_tracked = || locked(&engine.tracked_calls).contains(&call);
    let mut has_call_record = is_tracked();
    // The owner gets a head start.
    if !has_call_record {
        sleep(RETRY_DELAY).await;
    }

    // A member without the call's record looks for it again once per ping interval.
    let mut checked_at = None;
    let mut receipt = None::<Receipt>;
    while let Some(event) = engine.dtmf.next_pending(call) {
        if !has_call_record && checked_at.is_none_or(|at: Instant| at.elapsed() > PING_INTERVAL) {
            has_call_record = role_for(&node, call).await != CallRole::Absent;
            checked_at = Some(Instant::now());
        }

        if has_call_record || is_tracked() {
            // The retries of one digit share its receipt, which shows a member without the majority
            // that the majority handles the digit.
            receipt.take_if(|receipt| receipt.mark != event.mark);
            let receipt =
                receipt.get_or_insert_with(|| Receipt::new(engine.clone(), call, event.mark));
            let digit = MediaEvent::Key(event.line, event.digit, event.mark);
            let result = receipt
                .signal(&node, &digit, event.received_at.elapsed())
                .await;
            if result.is_ok() || is_call_gone(&result) {
                engine.dtmf.acknowledge(call, event.mark);
                continue;
            }
        }
        sleep(RETRY_DELAY).await;
    }
}

/// Maintains the TCP connection on which the engine reports digits.
pub(crate) async fn listen(engine: Arc<Engine>, node: Node) {
    loop {
        let mut current = engine.ng_tcp.subscribe();
        let address = *current.borrow();
        if !address.ip().is_unspecified()
            && let Ok(Ok(stream)) = timeout(PING_INTERVAL, TcpStream::connect(address)).await
        {
            let ended = tokio::select! {
                ended = read_events(stream, &engine, &node) => ended,
                _ = current.wait_for(|latest| *latest != address) => Ok(()),
            };
            engine.connected.store(false, Relaxed);
            tracing::debug!(
                ?ended,
                %address,
                "the TCP connection to the media engine was closed"
            );
        }

        engine.dtmf.expire();
        sleep(RETRY_DELAY).await;
    }
}

/// Reads the engine's reports from one connection, until that is closed or stops responding.
async fn read_events(mut stream: TcpStream, engine: &Arc<Engine>, node: &Node) -> io::Result<()> {
    let mut buffer = Vec::with_capacity(4_096);
    let mut pings = interval(PING_INTERVAL);
    let mut unanswered = 0;
    pings.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);

    while buffer.len() < MESSAGE_MAX && unanswered < UNANSWERED_PINGS_MAX {
        tokio::select! {
            read = stream.read_buf(&mut buffer) => if read? == 0 { break },
            _ = pings.tick() => {
                let ping = bencode::write(&engine.ng.new_cookie(), &json!({"command": "ping"}));
                stream.write_all(&ping).await?;
                unanswered += 1;
                engine.dtmf.expire();
            }
        }

        // The engine delays a digit until its previous TCP segment is acknowledged, so delayed ACKs
        // are turned off.
        #[cfg(target_os = "linux")]
        socket2::SockRef::from(&stream).set_tcp_quickack(true)?;

        let mut rest = &buffer[..];
        while let Some((_, message, after)) = bencode::read(rest) {
            rest = after;
            unanswered = 0;
            if !engine.connected.swap(true, Relaxed) {
                // The engine may have restarted between two pings.
                engine.connectivity_changed.notify_one();
                engine.dtmf_path.check_again();
            }

            if let Some(call) = engine.parse_call_key(&message["data"]["callid"])
                && engine.dtmf.record(call, &message["data"]) == RecordOutcome::NeedsTask
            {
                spawn(forward_digits(engine.clone(), node.clone(), call));
            }
        }

        buffer.drain(..buffer.len() - rest.len());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn marks(reported: &[(&str, u8, u64)]) -> Vec<DigitMark> {
        let (buffer, call) = (DtmfBuffer::default(), CallId::from_bytes([1; 16]));
        for (tag, event, second) in reported {
            buffer.record(
                call,
                &json!({"source_tag": tag, "event": event, "timestamp": second}),
            );
        }
        let pending = std::iter::from_fn(|| buffer.next_pending(call).map(|event| event.mark));
        pending
            .inspect(|mark| buffer.acknowledge(call, *mark))
            .collect()
    }

    #[test]
    fn member_that_connects_late_produces_no_new_marks() {
        let reported =
            [(1, 7), (1, 7), (2, 7), (1, 8)].map(|(digit, second)| ("phone0", digit, second));
        let all = marks(&reported);
        assert_eq!(all.len(), 4);
        for late in 1..4 {
            assert!(
                marks(&reported[late..])
                    .iter()
                    .all(|mark| all.contains(mark))
            );
        }
        assert!(marks(&[("inner0", 1, 7), ("phone0", 16, 7)]).is_empty());
        assert_eq!(marks(&[reported[0]; 200]).len(), DIGITS_MAX);
    }
}
