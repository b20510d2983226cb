//! One URI's way through DNS, RFC 3263 4, as a function of the answers that are there.
//!
//! ```text
//!  address in the URI ------------------------------------------------------------> target
//!  port in the URI ------------------------------------------------> A, AAAA ------> targets
//!  transport in the URI ---------------------> SRV ----------------> A, AAAA ------> targets
//!  neither --> NAPTR ------------------------> SRV of each --------> A, AAAA ------> targets
//!                `-- none --> SRV of what is spoken here ----------> A, AAAA ------> targets
//!                               `-- none: the host itself ---------> A, AAAA ------> targets
//! ```
//!
//! With each answer the way is gone again from its beginning, until no question is open. It has a
//! seed of its own, so each time the dice fall alike. Must not know: caches, time.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use super::answer::Records;
use super::cache::Known;
use super::draw;
use super::target::{Found, NoTarget, PortBy, Target, Targets, TransportBy};
use super::wish::{Speaks, Where, Wish, own_port, service};
use callring_base::dns::{Kind, Name, Question};
use callring_base::flow::Transport;
use callring_base::limits::TARGETS_MAX;
use callring_base::rng::{self, Rng, Seed};

/// A URI, and what was answered so far.
#[derive(Debug)]
pub(super) struct Search {
    wish: Wish,
    /// Address records that are of use to this node.
    kinds: Vec<Kind>,
    seed: Seed,
    /// `None`: DNS failed.
    known: BTreeMap<Question, Option<Arc<Records>>>,
}

/// What a search needs, or what came of it.
#[derive(Debug)]
pub(super) enum Step {
    Ask(Vec<Question>),
    End(Result<Targets, NoTarget>),
}

impl Search {
    pub(super) fn new(wish: Wish, speaks: &Speaks, seed: Seed) -> Self {
        // RFC 7984 4.2: both kinds are asked for, and tried, whichever this node has.
        let kinds = [(speaks.ipv6, Kind::Aaaa), (speaks.ipv4, Kind::A)];
        let kinds = kinds.into_iter().filter(|(has, _)| *has);
        Self {
            wish,
            kinds: kinds.map(|(_, kind)| kind).collect(),
            seed,
            known: BTreeMap::new(),
        }
    }

    /// Takes what came of a question, and what came with its answer.
    pub(super) fn learn(&mut self, question: &Question, known: &Known) {
        let records = known.as_ref().map(|answer| answer.records.clone());
        self.known.insert(question.clone(), records);
        for (question, records) in known.iter().flat_map(|answer| &answer.beside) {
            let there = self.known.entry(question.clone());
            there.or_insert_with(|| Some(records.clone()));
        }
    }

    /// How many questions it has put.
    pub(super) fn asked(&self) -> usize {
        self.known.len()
    }

    /// Goes as far as the answers lead.
    pub(super) fn step(&self) -> Step {
        let mut walk = Walk {
            search: self,
            rng: rng::from_seed(self.seed),
            open: Vec::new(),
        };
        match walk.targets() {
            Ok(found) => Step::End(Ok(Targets(found))),
            Err(Stop::Never(why)) => Step::End(Err(why)),
            Err(Stop::Open) => Step::Ask(walk.open),
        }
    }

    /// What brought nothing, in the order of asking.
    fn nowhere(&self, name: &Name) -> NoTarget {
        let empty = self.known.iter().filter_map(|(question, records)| {
            let none = records.as_ref().is_none_or(|records| records.is_empty());
            none.then(|| (question.clone(), records.is_some()))
        });
        let mut asked: Vec<(Question, bool)> = empty.collect();
        asked.sort_by_key(|(question, _)| question.kind);
        NoTarget::Nowhere {
            name: name.clone(),
            asked,
        }
    }
}

/// Why the way ends here.
enum Stop {
    /// Questions are open.
    Open,
    Never(NoTarget),
}

/// Once from the URI towards its targets.
struct Walk<'a> {
    search: &'a Search,
    rng: Rng,
    open: Vec<Question>,
}

/// What one transport leads to.
struct Way {
    transport: Transport,
    transport_by: TransportBy,
    servers: Vec<Server>,
}

struct Server {
    host: Name,
    port: u16,
    port_by: PortBy,
}

/// A transport, why it, and whose SRV records tell its servers.
type Service = (Transport, TransportBy, Name);

impl<'a> Walk<'a> {
    fn targets(&mut self) -> Result<Vec<Found>, Stop> {
        let wish = &self.search.wish;
        let name = match &wish.host {
            Where::Address(address) => return Ok(vec![self.given(*address)]),
            Where::Name(name) => name,
        };
        for way in self.ways(name)? {
            let found = self.addresses(&way)?;
            if !found.is_empty() {
                return Ok(found);
            }
        }
        Err(Stop::Never(self.search.nowhere(name)))
    }

    /// What is known; if nothing is, the question is open.
    fn look(&mut self, question: Question) -> Option<&'a Option<Arc<Records>>> {
        let search: &'a Search = self.search;
        let known = search.known.get(&question);
        if known.is_none() && !self.open.contains(&question) {
            self.open.push(question);
        }
        known
    }

    fn all_known(&self) -> Result<(), Stop> {
        match self.open.is_empty() {
            true => Ok(()),
            false => Err(Stop::Open),
        }
    }

    /// The transport where DNS has no say.
    fn transport(&self) -> (Transport, TransportBy) {
        let wish = &self.search.wish;
        match wish.transport {
            Some(transport) => (transport, TransportBy::Uri),
            None => (wish.default, TransportBy::Scheme),
        }
    }

    /// The URI has an address.
    fn given(&self, address: IpAddr) -> Found {
        let (transport, transport_by) = self.transport();
        let (port, port_by) = match self.search.wish.port {
            Some(port) => (port, PortBy::Uri),
            None => (own_port(transport), PortBy::Transport),
        };
        Found {
            target: Target {
                transport,
                address: SocketAddr::new(address, port),
            },
            host: None,
            transport_by,
            port_by,
        }
    }

    /// RFC 3263 4.1: transports that lead on, the one to take first.
    fn ways(&mut self, name: &Name) -> Result<Vec<Way>, Stop> {
        let wish = &self.search.wish;
        if let Some(port) = wish.port {
            return Ok(vec![self.direct(name, port, PortBy::Uri)]);
        }
        let below = |transport: Transport| name.service(service(transport)?);
        let services: Vec<Service> = match wish.transport {
            Some(transport) => {
                let service = below(transport);
                let service = service.map(|service| (transport, TransportBy::Uri, service));
                service.into_iter().collect()
            }
            None => {
                let named = self.named(name)?;
                let (ways, _) = self.by_srv(&named)?;
                if !ways.is_empty() {
                    return Ok(ways);
                }
                let guesses = wish.guesses();
                guesses
                    .filter_map(|one| Some((one, TransportBy::Srv, below(one)?)))
                    .collect()
            }
        };
        let (ways, without) = self.by_srv(&services)?;
        if !ways.is_empty() {
            return Ok(ways);
        }
        let port_by = without.map_err(|service| Stop::Never(NoTarget::NotOffered(service)))?;
        let port = own_port(self.transport().0);
        Ok(vec![self.direct(name, port, port_by)])
    }

    /// The URI's host itself.
    fn direct(&self, name: &Name, port: u16, port_by: PortBy) -> Way {
        let (transport, transport_by) = self.transport();
        Way {
            transport,
            transport_by,
            servers: vec![Server {
                host: name.clone(),
                port,
                port_by,
            }],
        }
    }

    /// What NAPTR records name, of what is spoken here. None, or no answer: it is guessed.
    fn named(&mut self, name: &Name) -> Result<Vec<Service>, Stop> {
        let naptr = self.look(Question {
            name: name.clone(),
            kind: Kind::Naptr,
        });
        self.all_known()?;
        let Some(Some(records)) = naptr else {
            return Ok(Vec::new());
        };
        let Records::Naptr(records) = &**records else {
            return Ok(Vec::new());
        };
        let spoken = |transport| self.search.wish.spoken.contains(&transport);
        let usable = records.iter().filter(|naptr| spoken(naptr.transport));
        let service = usable.map(|naptr| {
            let by = TransportBy::Naptr {
                order: naptr.order,
                preference: naptr.preference,
            };
            (naptr.transport, by, naptr.replacement.clone())
        });
        Ok(service.take(TARGETS_MAX).collect())
    }

    /// RFC 3263 4.2: the servers of each service that has any. Then why there are none: no records,
    /// no answer, or (as an error) a domain that does not offer the service.
    fn by_srv(&mut self, services: &[Service]) -> Result<(Vec<Way>, Result<PortBy, Name>), Stop> {
        let (mut ways, mut without) = (Vec::new(), Ok(PortBy::Transport));
        let questions = services.iter().map(|(_, _, service)| Question {
            name: service.clone(),
            kind: Kind::Srv,
        });
        let known: Vec<_> = questions.map(|question| self.look(question)).collect();
        self.all_known()?;
        for ((transport, transport_by, service), known) in services.iter().zip(known) {
            let records = match known.and_then(Option::as_deref) {
                Some(Records::Srv(records)) if !records.is_empty() => records,
                Some(_) => {
                    without = without.map(|by| match by {
                        PortBy::Unanswered => by,
                        _ => PortBy::NoSrv,
                    });
                    continue;
                }
                None => {
                    without = without.map(|_| PortBy::Unanswered);
                    continue;
                }
            };
            let drawn = draw::servers(records, &mut self.rng).into_iter();
            let drawn = drawn.filter(|srv| !srv.target.is_root());
            let servers = drawn.take(TARGETS_MAX).map(|srv| Server {
                host: srv.target,
                port: srv.port,
                port_by: PortBy::Srv {
                    service: service.clone(),
                    priority: srv.priority,
                    weight: srv.weight,
                },
            });
            let servers: Vec<Server> = servers.collect();
            if servers.is_empty() {
                without = Err(service.clone());
                continue;
            }
            ways.push(Way {
                transport: *transport,
                transport_by: *transport_by,
                servers,
            });
        }
        Ok((ways, without))
    }

    /// The addresses of a way's servers, in their order. IPv6 and IPv4 take turns, so that a family
    /// that doesn't get through costs one try.
    fn addresses(&mut self, way: &Way) -> Result<Vec<Found>, Stop> {
        let mut known = Vec::new();
        for server in &way.servers {
            let kinds = self.search.kinds.iter();
            let questions = kinds.map(|kind| Question {
                name: server.host.clone(),
                kind: *kind,
            });
            let answers: Vec<_> = questions.map(|question| self.look(question)).collect();
            known.push(answers);
        }
        self.all_known()?;
        let (mut seen, mut hosts) = (Vec::new(), Vec::new());
        for (server, answers) in way.servers.iter().zip(known) {
            let families = answers.into_iter().map(|known| self.family(known));
            let families: Vec<Vec<IpAddr>> = families.collect();
            let longest = families.iter().map(Vec::len).max().unwrap_or_default();
            let turns = (0..longest).flat_map(|turn| {
                let families = families.iter();
                families.filter_map(move |family| family.get(turn))
            });
            let mut own = Vec::new();
            for address in turns.map(|address| SocketAddr::new(*address, server.port)) {
                if !seen.contains(&address) {
                    seen.push(address);
                    own.push(way.target(server, address));
                }
            }
            hosts.push(own);
        }
        draw::share(&mut hosts);
        Ok(hosts.into_iter().flatten().collect())
    }

    /// A host's addresses of one family, each as likely to be the first.
    fn family(&mut self, known: Option<&Option<Arc<Records>>>) -> Vec<IpAddr> {
        let Some(Records::Addresses(addresses)) = known.and_then(Option::as_deref) else {
            return Vec::new();
        };
        let mut addresses = addresses.clone();
        draw::shuffle(&mut addresses, &mut self.rng);
        addresses
    }
}

impl Way {
    fn target(&self, server: &Server, address: SocketAddr) -> Found {
        Found {
            target: Target {
                transport: self.transport,
                address,
            },
            host: Some(server.host.clone()),
            transport_by: self.transport_by,
            port_by: server.port_by.clone(),
        }
    }
}
