//! The resolution of one URI (RFC 3263 4), as a pure function of the DNS answers so far.
//!
//! ```text
//!  address in the URI ------------------------------------------------------------> target
//!  port in the URI ------------------------------------------------> A, AAAA ------> targets
//!  transport in the URI ---------------------> SRV ----------------> A, AAAA ------> targets
//!  neither --> NAPTR ------------------------> SRV of each --------> A, AAAA ------> targets
//!                `-- none --> SRV of each supported transport ------> A, AAAA ------> targets
//!                               `-- none: the host itself ---------> A, AAAA ------> targets
//! ```
//!
//! After each answer the procedure runs again from the start, until it needs no more queries. Each
//! resolution has a fixed seed, so every run makes the same random choices.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use super::answer::Records;
use super::cache::QueryResult;
use super::query::{SupportedTransports, TargetHost, UriQuery, default_port, service};
use super::srv_order;
use super::target::{PortSource, ResolveError, ResolvedTarget, Target, Targets, TransportSource};
use callring_base::dns::{Name, Question, RecordType};
use callring_base::flow::Transport;
use callring_base::limits::TARGETS_MAX;
use callring_base::rng::{self, Rng, Seed};
use callring_base::sort::DynSort as _;

/// A URI being resolved and the DNS answers received so far.
#[derive(Debug)]
pub(super) struct Resolution {
    query: UriQuery,
    /// The address record types for the IP families that this node supports.
    address_types: Vec<RecordType>,
    seed: Seed,
    /// The result of each query; `None` if it failed.
    answers: BTreeMap<Question, Option<Arc<Records>>>,
}

/// The queries that a resolution still needs, or its result.
#[derive(Debug)]
pub(super) enum Step {
    Query(Vec<Question>),
    Done(Result<Targets, ResolveError>),
}

impl Resolution {
    pub(super) fn new(query: UriQuery, supported: &SupportedTransports, seed: Seed) -> Self {
        // Query and try every address family that this node has (RFC 7984 4.2).
        let mut address_types = Vec::new();
        if supported.ipv6 {
            address_types.push(RecordType::Aaaa);
        }
        if supported.ipv4 {
            address_types.push(RecordType::A);
        }

        Self {
            query,
            address_types,
            seed,
            answers: BTreeMap::new(),
        }
    }

    /// Records the result of a query, including its additional records.
    pub(super) fn record(&mut self, question: &Question, result: &QueryResult) {
        let QueryResult::Answered(answer) = result else {
            self.answers.insert(question.clone(), None);
            return;
        };
        self.answers
            .insert(question.clone(), Some(answer.records.clone()));

        // Additional records do not replace an earlier result.
        for (question, records) in &answer.additional {
            self.answers
                .entry(question.clone())
                .or_insert_with(|| Some(records.clone()));
        }
    }

    /// The number of queries with a recorded result.
    pub(super) fn query_count(&self) -> usize {
        self.answers.len()
    }

    /// Runs the procedure as far as the known answers allow.
    pub(super) fn step(&self) -> Step {
        let mut walk = Walk {
            resolution: self,
            rng: rng::from_seed(self.seed),
            missing: Vec::new(),
        };
        match walk.targets() {
            Ok(found) => Step::Done(Ok(Targets(found))),
            Err(Stop::Failed(error)) => Step::Done(Err(error)),
            Err(Stop::Pending) => Step::Query(walk.missing),
        }
    }

    /// The error that lists the empty and failed queries, in NAPTR, SRV, A, AAAA order.
    fn unresolved(&self, name: &Name) -> ResolveError {
        let mut queries: Vec<(Question, bool)> = self
            .answers
            .iter()
            .filter(|(_, records)| records.as_ref().is_none_or(|records| records.is_empty()))
            .map(|(question, records)| (question.clone(), records.is_some()))
            .collect();
        queries.dyn_sort_by_key(|(question, _)| question.kind);

        ResolveError::Nowhere {
            name: name.clone(),
            asked: queries,
        }
    }
}

/// Why a run of the procedure stopped without targets.
enum Stop {
    /// More answers are needed.
    Pending,
    Failed(ResolveError),
}

/// One run of the procedure from the URI to its targets.
struct Walk<'a> {
    resolution: &'a Resolution,
    rng: Rng,
    /// The queries that this run needed and that have no result yet.
    missing: Vec<Question>,
}

/// What a resolution knows about one query.
#[derive(Clone, Copy)]
enum Lookup<'a> {
    /// There is no result yet.
    Missing,
    Failed,
    /// The records of the answer, possibly none.
    Answered(&'a Records),
}

/// A transport and its servers.
struct TransportOption {
    transport: Transport,
    transport_by: TransportSource,
    servers: Vec<Server>,
}

struct Server {
    host: Name,
    port: u16,
    port_by: PortSource,
}

/// A transport whose servers are looked up by SRV.
struct Service {
    transport: Transport,
    transport_by: TransportSource,
    srv_name: Name,
}

/// The result of the SRV queries for a list of services.
struct SrvResult {
    /// The services that have servers.
    options: Vec<TransportOption>,
    /// What applies if there are no options.
    fallback: Fallback,
}

/// What to do if no SRV query yields a server. `NotOffered` takes precedence.
enum Fallback {
    /// The URI's host is used with the default port, for this reason.
    DefaultPort(PortSource),
    /// The SRV record of this name marks the service as unavailable.
    NotOffered(Name),
}

impl Fallback {
    /// Records an SRV answer without records. A failed query takes precedence as the reason.
    fn on_empty_answer(&mut self) {
        if let Self::DefaultPort(port_by) = self
            && *port_by != PortSource::Unanswered
        {
            *port_by = PortSource::NoSrv;
        }
    }

    /// Records a failed SRV query.
    fn on_failed_query(&mut self) {
        if let Self::DefaultPort(port_by) = self {
            *port_by = PortSource::Unanswered;
        }
    }
}

impl<'a> Walk<'a> {
    /// The targets of the most preferred transport that has an address.
    fn targets(&mut self) -> Result<Vec<ResolvedTarget>, Stop> {
        let query = &self.resolution.query;
        let name = match &query.host {
            TargetHost::Address(address) => return Ok(vec![self.literal_target(*address)]),
            TargetHost::Name(name) => name,
        };

        for option in self.transport_options(name)? {
            let found = self.addresses(&option)?;
            if !found.is_empty() {
                return Ok(found);
            }
        }
        Err(Stop::Failed(self.resolution.unresolved(name)))
    }

    /// The result of `question`. If there is none yet, the question is added to the missing ones.
    fn lookup(&mut self, question: Question) -> Lookup<'a> {
        let resolution: &'a Resolution = self.resolution;
        match resolution.answers.get(&question) {
            Some(Some(records)) => Lookup::Answered(records),
            Some(None) => Lookup::Failed,
            None => {
                if !self.missing.contains(&question) {
                    self.missing.push(question);
                }
                Lookup::Missing
            }
        }
    }

    /// Stops the run if a result is missing. A stage calls this after all its lookups, so that its
    /// queries are sent in parallel.
    fn stop_if_missing(&self) -> Result<(), Stop> {
        if self.missing.is_empty() {
            Ok(())
        } else {
            Err(Stop::Pending)
        }
    }

    /// The transport to use if DNS does not select one.
    fn transport(&self) -> (Transport, TransportSource) {
        let query = &self.resolution.query;
        match query.transport {
            Some(transport) => (transport, TransportSource::Uri),
            None => (query.default, TransportSource::Scheme),
        }
    }

    /// The target for a URI whose host is an IP address.
    fn literal_target(&self, address: IpAddr) -> ResolvedTarget {
        let (transport, transport_by) = self.transport();
        let (port, port_by) = match self.resolution.query.port {
            Some(port) => (port, PortSource::Uri),
            None => (default_port(transport), PortSource::Transport),
        };

        ResolvedTarget {
            target: Target {
                transport,
                address: SocketAddr::new(address, port),
            },
            host: None,
            transport_by,
            port_by,
        }
    }

    /// The transports that have servers, most preferred first (RFC 3263 4.1).
    fn transport_options(&mut self, name: &Name) -> Result<Vec<TransportOption>, Stop> {
        let query = &self.resolution.query;
        if let Some(port) = query.port {
            return Ok(vec![self.uri_host(name, port, PortSource::Uri)]);
        }

        let service_of = |transport: Transport, transport_by| {
            Some(Service {
                transport,
                transport_by,
                srv_name: name.service(service(transport)?)?,
            })
        };
        let services: Vec<Service> = match query.transport {
            Some(transport) => service_of(transport, TransportSource::Uri)
                .into_iter()
                .collect(),
            None => {
                let from_naptr = self.naptr_services(name)?;
                let options = self.srv_options(&from_naptr)?.options;
                if !options.is_empty() {
                    return Ok(options);
                }

                query
                    .srv_fallbacks()
                    .filter_map(|transport| service_of(transport, TransportSource::Srv))
                    .collect()
            }
        };

        let SrvResult { options, fallback } = self.srv_options(&services)?;
        if !options.is_empty() {
            return Ok(options);
        }

        match fallback {
            Fallback::DefaultPort(port_by) => {
                let (transport, _) = self.transport();
                Ok(vec![self.uri_host(name, default_port(transport), port_by)])
            }
            Fallback::NotOffered(service) => Err(Stop::Failed(ResolveError::NotOffered(service))),
        }
    }

    /// The option that uses the URI's host directly, without SRV.
    fn uri_host(&self, name: &Name, port: u16, port_by: PortSource) -> TransportOption {
        let (transport, transport_by) = self.transport();
        TransportOption {
            transport,
            transport_by,
            servers: vec![Server {
                host: name.clone(),
                port,
                port_by,
            }],
        }
    }

    /// The supported services in the NAPTR records of `name`. The list is empty if there are none
    /// or the query failed.
    fn naptr_services(&mut self, name: &Name) -> Result<Vec<Service>, Stop> {
        let naptr = self.lookup(Question {
            name: name.clone(),
            kind: RecordType::Naptr,
        });
        self.stop_if_missing()?;
        let Lookup::Answered(Records::Naptr(records)) = naptr else {
            return Ok(Vec::new());
        };

        let services = records
            .iter()
            .filter(|naptr| self.resolution.query.usable.contains(&naptr.transport))
            .take(TARGETS_MAX)
            .map(|naptr| Service {
                transport: naptr.transport,
                transport_by: TransportSource::Naptr {
                    order: naptr.order,
                    preference: naptr.preference,
                },
                srv_name: naptr.replacement.to_absolute(),
            });
        Ok(services.collect())
    }

    /// Finds the servers of each service (RFC 3263 4.2).
    fn srv_options(&mut self, services: &[Service]) -> Result<SrvResult, Stop> {
        let mut answers = Vec::new();
        for service in services {
            answers.push(self.lookup(Question {
                name: service.srv_name.clone(),
                kind: RecordType::Srv,
            }));
        }
        self.stop_if_missing()?;

        let mut options = Vec::new();
        let mut fallback = Fallback::DefaultPort(PortSource::Transport);
        for (service, answer) in services.iter().zip(answers) {
            let records = match answer {
                Lookup::Answered(Records::Srv(records)) if !records.is_empty() => records,
                Lookup::Answered(_) => {
                    fallback.on_empty_answer();
                    continue;
                }
                Lookup::Failed | Lookup::Missing => {
                    fallback.on_failed_query();
                    continue;
                }
            };

            // The target "." means that the service is not offered (RFC 2782).
            let servers: Vec<Server> = srv_order::order_servers(records, &mut self.rng)
                .into_iter()
                .filter(|srv| !srv.target.is_root())
                .take(TARGETS_MAX)
                .map(|srv| Server {
                    host: srv.target.to_absolute(),
                    port: srv.port,
                    port_by: PortSource::Srv {
                        service: service.srv_name.clone(),
                        priority: srv.priority,
                        weight: srv.weight,
                    },
                })
                .collect();
            if servers.is_empty() {
                fallback = Fallback::NotOffered(service.srv_name.clone());
                continue;
            }

            options.push(TransportOption {
                transport: service.transport,
                transport_by: service.transport_by,
                servers,
            });
        }
        Ok(SrvResult { options, fallback })
    }

    /// The addresses of the option's servers, in order. IPv6 and IPv4 alternate, so that an
    /// unreachable family costs only one attempt.
    fn addresses(&mut self, option: &TransportOption) -> Result<Vec<ResolvedTarget>, Stop> {
        let mut answers_by_server = Vec::new();
        for server in &option.servers {
            let questions = self.resolution.address_types.iter().map(|kind| Question {
                name: server.host.clone(),
                kind: *kind,
            });
            let answers: Vec<_> = questions.map(|question| self.lookup(question)).collect();
            answers_by_server.push(answers);
        }

        self.stop_if_missing()?;

        // An address and port that several servers share is tried once.
        let mut seen = Vec::new();
        let mut hosts = Vec::new();
        for (server, answers) in option.servers.iter().zip(answers_by_server) {
            let families: Vec<Vec<IpAddr>> = answers
                .into_iter()
                .map(|answer| self.shuffled_addresses(answer))
                .collect();
            let longest = families.iter().map(Vec::len).max().unwrap_or_default();
            let interleaved = (0..longest)
                .flat_map(|index| families.iter().filter_map(move |family| family.get(index)));

            let mut targets = Vec::new();
            for address in interleaved.map(|address| SocketAddr::new(*address, server.port)) {
                if !seen.contains(&address) {
                    seen.push(address);
                    targets.push(option.target(server, address));
                }
            }
            hosts.push(targets);
        }

        srv_order::limit_addresses(&mut hosts);
        Ok(hosts.into_iter().flatten().collect())
    }

    /// A host's addresses of one family, shuffled.
    fn shuffled_addresses(&mut self, lookup: Lookup<'_>) -> Vec<IpAddr> {
        let Lookup::Answered(Records::Addresses(addresses)) = lookup else {
            return Vec::new();
        };

        let mut addresses = addresses.clone();
        srv_order::shuffle(&mut addresses, &mut self.rng);
        addresses
    }
}

impl TransportOption {
    fn target(&self, server: &Server, address: SocketAddr) -> ResolvedTarget {
        ResolvedTarget {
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
