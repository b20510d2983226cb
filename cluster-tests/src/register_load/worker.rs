//! A worker process of the REGISTER load. Reads batches from stdin and writes results to stdout,
//! one JSON line each. Retransmits over UDP as in RFC 3261 17.1.2.

use std::collections::{BTreeSet, HashMap};
use std::io::{self, Write as _};
use std::time::{Duration, Instant};

use callring_proto::base::limits::{T1, T2};
use callring_proto::sip::Message;
use rustix::process::{Resource, getrlimit, setrlimit};

use super::sockets::{SocketEvent, Sockets};
use super::user_agent::{RegisterResult, RegisterUa, number_of};
use super::{RegisterBatch, RegisterOutcome, WorkerConfig};

/// How long after the last scheduled start a batch is abandoned.
const GIVE_UP: Duration = Duration::from_secs(90);
/// The maximum number of requests sent between two polls of the sockets.
const SENDS_PER_POLL: usize = 128;
const IDLE: Duration = Duration::from_millis(1);

/// Runs batches until stdin closes.
///
/// # Errors
/// If a line cannot be parsed or a socket cannot be opened.
pub fn run_worker() -> io::Result<()> {
    let mut files = getrlimit(Resource::Nofile);
    files.current = files.maximum;
    setrlimit(Resource::Nofile, files)?;

    let mut lines = io::stdin().lines();
    let config: WorkerConfig =
        serde_json::from_str(&lines.next().transpose()?.unwrap_or_default())?;
    let mut sockets = Sockets::new(config.certificate.as_deref())?;
    let mut phones: Vec<RegisterUa> = (0..config.phones.end)
        .map(|_| RegisterUa::default())
        .collect();

    for line in lines {
        let mut batch: RegisterBatch = serde_json::from_str(&line?)?;
        batch
            .phones
            .retain(|(number, _)| config.phones.contains(number));
        let round = BatchRun {
            sockets: &mut sockets,
            phones: &mut phones,
            batch: &batch,
            pending: HashMap::new(),
            due: BTreeSet::new(),
            outcome: RegisterOutcome::default(),
        };
        writeln!(io::stdout(), "{}", serde_json::to_string(&round.run()?)?)?;
    }
    Ok(())
}

/// A user agent that awaits its final response.
struct Pending {
    /// The scheduled start. Measuring from here avoids coordinated omission when the generator
    /// falls behind.
    started: Instant,
    target: usize,
    /// The outstanding request and when it was first sent.
    request: Option<(String, Instant)>,
    deadline: Instant,
}

/// The state of a running batch.
struct BatchRun<'a> {
    sockets: &'a mut Sockets,
    phones: &'a mut [RegisterUa],
    batch: &'a RegisterBatch,
    pending: HashMap<usize, Pending>,
    due: BTreeSet<(Instant, usize)>,
    outcome: RegisterOutcome,
}

impl BatchRun<'_> {
    fn run(mut self) -> io::Result<RegisterOutcome> {
        let start = Instant::now();
        let batch = self.batch;
        let step = batch.period / u32::try_from(batch.phones.len().max(1)).unwrap_or(u32::MAX);
        let mut waiting = batch
            .phones
            .iter()
            .zip((0..).map(|n| start + step * n))
            .peekable();

        while (waiting.peek().is_some() || !self.pending.is_empty())
            && start.elapsed() < batch.period + GIVE_UP
        {
            let events = self.sockets.poll()?;
            let now = Instant::now();
            let mut idle = events.is_empty();
            for event in events {
                self.on_event(event, now)?;
            }

            for _ in 0..SENDS_PER_POLL {
                if let Some((&(number, target), started)) = waiting.next_if(|(_, at)| *at <= now) {
                    self.begin(number, target, started);
                    self.send(number, now)?;
                } else if let Some(&(_, number)) = self.due.first().filter(|(at, _)| *at <= now) {
                    self.send(number, now)?;
                } else {
                    break;
                }
                idle = false;
            }
            if idle {
                std::thread::sleep(IDLE);
            }
        }
        Ok(self.outcome)
    }

    fn begin(&mut self, number: usize, target: usize, started: Instant) {
        self.phones[number].begin(self.batch.action, self.batch.fresh);
        if self.batch.fresh {
            self.sockets.close(number);
        }
        let pending = Pending {
            started,
            target,
            request: None,
            deadline: started,
        };
        self.pending.insert(number, pending);
    }

    fn set_deadline(&mut self, number: usize, at: Instant) {
        if let Some(pending) = self.pending.get_mut(&number) {
            self.due.remove(&(pending.deadline, number));
            self.due.insert((at, number));
            pending.deadline = at;
        }
    }

    /// Sends a user agent's new request or retransmits its outstanding one. Fails over on timeout.
    fn send(&mut self, number: usize, now: Instant) -> io::Result<()> {
        let batch = self.batch;
        let pending = self.pending.get_mut(&number).expect("a request");
        let target = batch.targets[pending.target % batch.targets.len()];

        let (text, since) = match &mut pending.request {
            Some((_, since)) if now >= *since + batch.timeout => {
                self.fail_over(number, now);
                return Ok(());
            }
            Some(request) => {
                self.outcome.repeated += 1;
                request
            }
            none => {
                let (transport, local) = self.sockets.open(number, target)?;
                let text = self.phones[number].next_request(number, batch.action, transport, local);
                none.insert((text, now))
            }
        };

        self.sockets.send(number, target, text);
        let mut next = *since + batch.timeout;
        if !self.sockets.is_tls() {
            next = next.min(now + (now - *since + T1).min(T2));
        }
        self.set_deadline(number, next);
        Ok(())
    }

    /// Switches a user agent to the next node.
    fn fail_over(&mut self, number: usize, now: Instant) {
        if let Some(pending) = self.pending.get_mut(&number) {
            pending.target += 1;
            pending.request = None;
            self.outcome.failed += 1;
            self.sockets.close(number);
            self.set_deadline(number, now + T1);
        }
    }

    fn on_event(&mut self, event: SocketEvent, now: Instant) -> io::Result<()> {
        let response = match event {
            SocketEvent::Message(bytes) => Message::parse(bytes).expect("a node writes SIP"),
            SocketEvent::Closed(number) => {
                self.fail_over(number, now);
                return Ok(());
            }
        };

        let Some(number) = number_of(&response) else {
            return Ok(());
        };
        let Some(pending) = self.pending.get_mut(&number) else {
            return Ok(());
        };

        match self.phones[number].on_response(number, &response) {
            RegisterResult::Ignored => return Ok(()),
            RegisterResult::Challenged => {
                self.outcome.challenged += 1;
                pending.request = None;
                return self.send(number, now);
            }
            RegisterResult::Listed(matches) => {
                self.outcome.took.push(now - pending.started);
                if !matches {
                    self.outcome.unknown.push(number);
                }
            }
            RegisterResult::Rejected(status) => {
                *self.outcome.refused.entry(status).or_default() += 1;
            }
        }

        self.due.remove(&(pending.deadline, number));
        self.pending.remove(&number);
        Ok(())
    }
}
