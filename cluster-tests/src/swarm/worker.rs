//! A process of phones: reads orders from stdin, a line of JSON each, and reports on stdout. Over
//! UDP requests are retransmitted as RFC 3261 17.1.2 has it.

use std::collections::{BTreeSet, HashMap};
use std::io::{self, Write as _};
use std::time::{Duration, Instant};

use callring_proto::base::limits::{T1, T2};
use callring_proto::sip::Message;
use rustix::process::{Resource, getrlimit, setrlimit};

use super::phone::{Phone, Told, number_of};
use super::sockets::{Came, Sockets};
use super::{Order, Outcome, Share};

/// Phones that have no 200 so long after the last one began are left without.
const GIVE_UP: Duration = Duration::from_secs(90);
/// Phones that send before the sockets are read again.
const SENT_PER_TURN: usize = 128;
const IDLE: Duration = Duration::from_millis(1);

/// Carries out orders until stdin ends.
///
/// # Errors
/// If a line is no order, or the system gives no more sockets.
pub fn work() -> io::Result<()> {
    let mut files = getrlimit(Resource::Nofile);
    files.current = files.maximum;
    setrlimit(Resource::Nofile, files)?;
    let mut lines = io::stdin().lines();
    let share: Share = serde_json::from_str(&lines.next().transpose()?.unwrap_or_default())?;
    let mut sockets = Sockets::new(share.certificate.as_deref())?;
    let mut phones: Vec<Phone> = (0..share.phones.end).map(|_| Phone::default()).collect();
    for line in lines {
        let mut order: Order = serde_json::from_str(&line?)?;
        order.phones.retain(|(one, _)| share.phones.contains(one));
        let round = Round {
            sockets: &mut sockets,
            phones: &mut phones,
            order: &order,
            open: HashMap::new(),
            due: BTreeSet::new(),
            outcome: Outcome::default(),
        };
        writeln!(io::stdout(), "{}", serde_json::to_string(&round.run()?)?)?;
    }
    Ok(())
}

/// A phone that has no final answer yet.
struct Open {
    /// When it was to begin: a generator that is late does not make the nodes look quick.
    began: Instant,
    door: usize,
    /// What it waits for an answer to, and since when.
    request: Option<(String, Instant)>,
    wake: Instant,
}

/// One order while it is carried out.
struct Round<'a> {
    sockets: &'a mut Sockets,
    phones: &'a mut [Phone],
    order: &'a Order,
    open: HashMap<usize, Open>,
    due: BTreeSet<(Instant, usize)>,
    outcome: Outcome,
}

impl Round<'_> {
    fn run(mut self) -> io::Result<Outcome> {
        let (start, order) = (Instant::now(), self.order);
        let step = order.over / u32::try_from(order.phones.len().max(1)).unwrap_or(u32::MAX);
        let mut waiting = order
            .phones
            .iter()
            .zip((0..).map(|n| start + step * n))
            .peekable();
        while (waiting.peek().is_some() || !self.open.is_empty())
            && start.elapsed() < order.over + GIVE_UP
        {
            let came = self.sockets.poll()?;
            let (now, mut idle) = (Instant::now(), came.is_empty());
            came.into_iter().try_for_each(|one| self.hear(one, now))?;
            for _ in 0..SENT_PER_TURN {
                if let Some((&(number, door), began)) = waiting.next_if(|(_, at)| *at <= now) {
                    self.begin(number, door, began);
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

    fn begin(&mut self, number: usize, door: usize, began: Instant) {
        self.phones[number].begin(self.order.act, self.order.anew);
        if self.order.anew {
            self.sockets.close(number);
        }
        let open = Open {
            began,
            door,
            request: None,
            wake: began,
        };
        self.open.insert(number, open);
    }

    fn wake_at(&mut self, number: usize, at: Instant) {
        if let Some(open) = self.open.get_mut(&number) {
            self.due.remove(&(open.wake, number));
            self.due.insert((at, number));
            open.wake = at;
        }
    }

    /// A phone sends its request: a new one, or the same again.
    fn send(&mut self, number: usize, now: Instant) -> io::Result<()> {
        let (order, open) = (self.order, self.open.get_mut(&number).expect("it is open"));
        let door = order.doors[open.door % order.doors.len()];
        let (text, since) = match &mut open.request {
            Some((_, since)) if now >= *since + order.timeout => {
                self.fail(number, now);
                return Ok(());
            }
            Some(request) => {
                self.outcome.repeated += 1;
                request
            }
            none => {
                let via = self.sockets.open(number, door)?;
                none.insert((self.phones[number].write(number, order.act, via), now))
            }
        };
        self.sockets.send(number, door, text);
        let mut next = *since + order.timeout;
        if !self.sockets.is_tls() {
            next = next.min(now + (now - *since + T1).min(T2));
        }
        self.wake_at(number, next);
        Ok(())
    }

    /// A phone turns to the next node.
    fn fail(&mut self, number: usize, now: Instant) {
        if let Some(open) = self.open.get_mut(&number) {
            (open.door, open.request) = (open.door + 1, None);
            self.outcome.failed += 1;
            self.sockets.close(number);
            self.wake_at(number, now + T1);
        }
    }

    fn hear(&mut self, came: Came, now: Instant) -> io::Result<()> {
        let answer = match came {
            Came::Message(bytes) => Message::parse(bytes).expect("a node writes SIP"),
            Came::End(number) => {
                self.fail(number, now);
                return Ok(());
            }
        };
        let open = number_of(&answer).and_then(|one| Some((one, self.open.get_mut(&one)?)));
        let Some((number, open)) = open else {
            return Ok(());
        };
        match self.phones[number].hear(number, &answer) {
            Told::Nothing => return Ok(()),
            Told::Challenged => {
                self.outcome.challenged += 1;
                open.request = None;
                return self.send(number, now);
            }
            Told::Listed(right) => {
                self.outcome.took.push(now - open.began);
                self.outcome.unknown.extend((!right).then_some(number));
            }
            Told::Refused(status) => *self.outcome.refused.entry(status).or_default() += 1,
        }
        self.due.remove(&(open.wake, number));
        self.open.remove(&number);
        Ok(())
    }
}
