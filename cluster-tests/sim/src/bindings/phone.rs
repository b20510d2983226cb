//! A phone that registers, moves, and is gone again; or one that only asks who is there. It repeats
//! itself over UDP as RFC 3261 17.1.2 has it, and turns to another node that answers nothing.

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use callring_proto::base::flow::Transport;
use callring_proto::base::rng::Rng;
use callring_proto::base::time::{Duration, Instant};
use callring_proto::sip::digest::{Heard, Login, Proof, Signed};
use callring_proto::sip::{Message, Method, RequestBuilder};
use rand::RngExt as _;

use super::super::phone::{T1, T2};
use super::DOMAIN;
use super::words::Words;

/// Who hears nothing for so long tries the next node.
const TURNS_AWAY: Duration = Duration::from_secs(3);
/// Whatever dies, and however many datagrams are lost: by then somebody has answered.
const PATIENCE: Duration = Duration::from_secs(25);

/// A request that waits for its answer.
#[derive(Debug)]
struct Open {
    cseq: u32,
    node: usize,
    bytes: Bytes,
    interval: Duration,
    again: Instant,
    since: Instant,
}

/// What it does next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Wish {
    /// Its contact, by number. None: none.
    pub(super) contact: Option<u32>,
    /// Seconds.
    pub(super) expires: u32,
}

#[derive(Debug)]
pub(super) struct Phone {
    /// Whose it is.
    pub(super) user: usize,
    pub(super) address: SocketAddr,
    name: String,
    login: Arc<Login>,
    proof: Option<Proof>,
    cseq: u32,
    /// None: it only asks, one node, once.
    pub(super) wish: Option<Wish>,
    /// The node that it stays with.
    at: Option<usize>,
    open: Option<Open>,
    /// When it began to want what it wants.
    since: Instant,
    pub(super) next: Option<Instant>,
    pub(super) words: Words,
    /// When each request was first sent.
    pub(super) sent: Vec<(u32, Instant)>,
}

impl Phone {
    pub(super) fn new(
        (index, address): (usize, SocketAddr),
        (user, login): (usize, Arc<Login>),
        (asks, at): (Option<usize>, Instant),
    ) -> Self {
        let wish = Wish {
            contact: None,
            expires: 0,
        };
        Self {
            user,
            address,
            name: format!("p{index}"),
            login,
            proof: None,
            cseq: 0,
            wish: asks.is_none().then_some(wish),
            at: asks,
            open: None,
            since: at,
            next: Some(at),
            words: Words::default(),
            sent: Vec::new(),
        }
    }

    /// Whether it has heard all that it wants to.
    pub(super) fn is_done(&self) -> bool {
        self.open.is_none() && self.next.is_none()
    }

    pub(super) fn contact(&self, number: u32) -> String {
        format!("sip:{}-{number}@{}", self.name, self.address)
    }

    /// Which of its contacts a URI is.
    pub(super) fn number_of(&self, uri: &str) -> Option<u32> {
        let (name, host) = uri.strip_prefix("sip:")?.split_once('@')?;
        let (name, number) = name.split_once('-')?;
        let own = name == self.name && host == self.address.to_string();
        number.parse().ok().filter(|_| own)
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        let again = self.open.as_ref().map(|open| open.again);
        again.or(self.next)
    }

    /// It says what it wants, anew.
    pub(super) fn begin(&mut self, now: Instant, live: &[usize], rng: &mut Rng) -> (usize, Bytes) {
        self.next = None;
        self.since = now;
        self.say(now, live, rng)
    }

    fn say(&mut self, now: Instant, live: &[usize], rng: &mut Rng) -> (usize, Bytes) {
        self.cseq += 1;
        let node = self.at.filter(|at| live.contains(at));
        let node = node.unwrap_or_else(|| live[rng.random_range(0..live.len())]);
        let bytes = self.write();
        if let Some(wish) = self.wish.filter(|_| self.proof.is_some()) {
            let lasts = Duration::from_secs(wish.expires.into());
            self.words.say(self.cseq, wish.contact, lasts, now);
        }
        self.sent.push((self.cseq, now));
        self.open = Some(Open {
            cseq: self.cseq,
            node,
            bytes: bytes.clone(),
            interval: T1,
            again: now + T1,
            since: now,
        });
        (node, bytes)
    }

    fn write(&mut self) -> Bytes {
        let uri = format!("sip:{DOMAIN}");
        let who = format!("<sip:{}@{DOMAIN}>", self.login.user());
        let branch = format!("z9hG4bK{}-{}", self.name, self.cseq);
        let mut request = RequestBuilder::new(Method::Register, &*uri)
            .via(Transport::Udp, self.address.to_string(), &branch)
            .from(format!("{who};tag={}", self.name))
            .to(&*who)
            .call_id(&*self.name)
            .cseq(self.cseq);
        if let Some(wish) = self.wish {
            // What it had before may still be there: a phone of this kind says so.
            for old in self.words.besides(wish.contact) {
                request = request.contact(format!("<{}>;expires=0", self.contact(old)));
            }
            if let Some(number) = wish.contact {
                let uri = self.contact(number);
                request = request.contact(format!("<{uri}>;expires={}", wish.expires));
            }
        }
        let signed = Signed {
            method: "REGISTER",
            uri: &uri,
            body: b"",
        };
        for (name, value) in self
            .proof
            .iter_mut()
            .flat_map(|one| one.show(&signed, &branch))
        {
            request = request.header(name, value);
        }
        request.build().expect("a phone's own REGISTER")
    }

    /// Time has passed: what it sends, or what it has to complain of.
    pub(super) fn on_time(
        &mut self,
        now: Instant,
        live: &[usize],
        rng: &mut Rng,
    ) -> Result<(usize, Bytes), String> {
        let Some(open) = &mut self.open else {
            return Ok(self.begin(now, live, rng));
        };
        if now.since(self.since) > PATIENCE {
            self.open = None;
            self.next = None;
            return Err(format!("{}: nobody answers {:?}", self.name, self.wish));
        }
        if now.since(open.since) > TURNS_AWAY {
            // One that stands still counts as live, and chance may pick it again and again.
            let mut others = live.to_vec();
            others.retain(|node| *node != open.node || self.at.is_some() || live.len() == 1);
            return Ok(self.say(now, &others, rng));
        }
        open.interval = (open.interval * 2).min(T2);
        open.again = now + open.interval;
        Ok((open.node, open.bytes.clone()))
    }

    /// An answer has come. What it sends then; none: it is content.
    pub(super) fn hear(
        &mut self,
        message: &Message,
        now: Instant,
        (live, rng): (&[usize], &mut Rng),
    ) -> Result<Option<(usize, Bytes)>, String> {
        let ours = self.open.as_ref().map(|open| open.cseq);
        let status = message.status().unwrap_or(0);
        if ours != Some(message.cseq_number()) || status < 200 {
            return Ok(None);
        }
        match status {
            200 => {
                self.open = None;
                Ok(None)
            }
            401 => {
                let mut proof = Proof::new(Arc::clone(&self.login));
                if proof.hear(message) != Heard::Asked {
                    return Err(format!("{}: {message:?}", self.name));
                }
                self.proof = Some(proof);
                Ok(Some(self.say(now, live, rng)))
            }
            // It has something later already, or nobody can say now.
            500 | 503 => {
                if let Some(open) = &mut self.open {
                    open.since = now;
                    open.again = now + TURNS_AWAY + T1;
                }
                Ok(None)
            }
            _ => Err(format!("{} hears {status}", self.name)),
        }
    }
}
