//! The resolver against hostile DNS servers whose responses are arbitrary, late, missing or huge.
//! Every lookup still ends on time with valid targets or an error.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use callring_proto::base::flow::Transport;
use callring_proto::base::limits::{
    DNS_CACHE_ENTRIES_MAX, DNS_QUERY_TIMEOUT, QUERIES_PER_RESOLUTION_MAX, RESOLUTION_TIMEOUT,
    TARGETS_MAX,
};
use callring_proto::base::rng::{Rng, from_seed};
use callring_proto::base::time::Instant;
use callring_proto::sip::Uri;
use callring_proto::sip::resolve::{
    Name, Question, Record, RecordData, RecordType, Reply, ResolutionId, Resolver, Srv,
    SupportedTransports,
};
use rand::RngExt as _;

/// Picks from few names, so that records refer to each other and form loops.
fn any_name(rng: &mut Rng) -> Name {
    const SERVICES: [&str; 5] = ["", "_sip._udp.", "_sip._tcp.", "_sips._tcp.", "x."];
    let service = SERVICES[rng.random_range(0..SERVICES.len())];
    let text = match rng.random_range(0..12) {
        0 => String::from("."),
        host => format!("{service}h{host}.example"),
    };
    Name::read(&text).unwrap()
}

fn any_address(rng: &mut Rng) -> IpAddr {
    match rng.random_range(0..4) {
        0 => IpAddr::from(rng.random::<[u8; 16]>()),
        1 => IpAddr::from([[0; 4], [255; 4], [127, 0, 0, 1]][rng.random_range(0..3)]),
        _ => IpAddr::from(rng.random::<[u8; 4]>()),
    }
}

fn any_data(rng: &mut Rng) -> RecordData {
    const SERVICES: [&str; 5] = ["SIP+D2U", "sip+d2t", "SIPS+D2T", "SIP+D2S", ""];
    match rng.random_range(0..5) {
        0 => RecordData::Cname(any_name(rng)),
        1 => RecordData::Naptr {
            order: rng.random_range(0..3),
            preference: rng.random_range(0..3),
            flags: ["s", "S", "u", ""][rng.random_range(0..4)].into(),
            service: SERVICES[rng.random_range(0..SERVICES.len())].into(),
            replacement: any_name(rng),
        },
        2 | 3 => RecordData::Srv(Srv {
            priority: rng.random_range(0..3),
            weight: rng.random::<u16>() >> rng.random_range(0..16),
            port: rng.random::<u16>() >> rng.random_range(0..16),
            target: any_name(rng),
        }),
        _ => RecordData::Address(any_address(rng)),
    }
}

fn any_records(rng: &mut Rng, queried: &Name) -> Vec<Record> {
    let count = match rng.random_range(0..20) {
        0 => 1_000,
        few => few / 3,
    };
    let record = |_| Record {
        owner: match rng.random_range(0..3) {
            0 => any_name(rng),
            _ => queried.clone(),
        },
        ttl: rng.random::<u32>() >> rng.random_range(0..32),
        data: any_data(rng),
    };
    (0..count).map(record).collect()
}

fn any_reply(rng: &mut Rng, queried: &Name) -> Reply {
    if rng.random_range(0..8) == 0 {
        return Reply::Failed;
    }
    Reply::Answer {
        answer: any_records(rng, queried),
        additional: any_records(rng, queried),
        negative_ttl: rng.random(),
    }
}

fn any_uri(rng: &mut Rng) -> String {
    let scheme = ["sip", "sips"][rng.random_range(0..2)];
    let more = ["", "", "", ";transport=tcp", ";transport=tls", ":5070"][rng.random_range(0..6)];
    format!("{scheme}:{}{more}", any_name(rng))
}

/// The state of one seeded run.
struct World {
    rng: Rng,
    resolver: Resolver,
    now: Instant,
    running: BTreeMap<ResolutionId, Instant>,
    pending: Vec<Question>,
    queries: usize,
    found: usize,
}

impl World {
    fn step(&mut self) {
        match self.rng.random_range(0..10) {
            0 => {
                let supported = SupportedTransports {
                    transports: vec![Transport::Udp, Transport::Tcp, Transport::Tls],
                    ipv4: true,
                    ipv6: self.rng.random(),
                };
                let text = any_uri(&mut self.rng);
                let uri = Uri::parse(&text).unwrap();
                let id = self.resolver.begin(&uri, &supported, self.now);
                self.running.insert(id, self.now);
            }
            1 | 2 => {
                let timeout = self.resolver.poll_timeout();
                let some = Duration::from_millis(self.rng.random_range(0..900));
                self.now = timeout.map_or(self.now + some, |until| until.min(self.now + some));
                self.resolver.on_time(self.now);
            }
            // Respond to any query, possibly late or for a second time.
            _ if !self.pending.is_empty() => {
                let one = self.rng.random_range(0..self.pending.len());
                let query = match self.rng.random_range(0..3) {
                    0 => self.pending[one].clone(),
                    _ => self.pending.swap_remove(one),
                };
                let reply = any_reply(&mut self.rng, &query.name);
                self.resolver.on_reply(&query, reply, self.now);
            }
            _ => {}
        }
        self.poll();
    }

    fn poll(&mut self) {
        while let Some(query) = self.resolver.poll_question() {
            self.queries += 1;
            self.pending.push(query);
        }
        while let Some((id, end)) = self.resolver.poll_end() {
            let began = self.running.remove(&id).expect("a search ends once");
            let took = self.now.since(began);
            assert!(took <= RESOLUTION_TIMEOUT + DNS_QUERY_TIMEOUT, "{took:?}");
            let Ok(targets) = end else { continue };
            self.found += 1;
            let targets: Vec<_> = targets.found().iter().map(|found| found.target).collect();
            assert!((1..=TARGETS_MAX).contains(&targets.len()), "{targets:?}");
            for (place, target) in targets.iter().enumerate() {
                assert!(!targets[..place].contains(target), "{target} twice");
                assert!(target.address.port() != 0 && !target.address.ip().is_unspecified());
            }
        }
    }
}

/// Each lookup ends once, on time, with one to eight usable targets or an error.
#[test]
#[ignore = "slow: ./test.sh runs it with optimisation"]
fn lookups_end_despite_arbitrary_responses() {
    let (mut found, mut most) = (0, 0);
    for seed in 0..300_u64 {
        let mut key = [0; 32];
        key[..8].copy_from_slice(&seed.to_be_bytes());
        let mut world = World {
            rng: from_seed(key),
            resolver: Resolver::new(from_seed(key)),
            now: Instant::START,
            running: BTreeMap::new(),
            pending: Vec::new(),
            queries: 0,
            found: 0,
        };
        for _ in 0..300 {
            world.step();
        }
        // DNS stops responding.
        while let Some(until) = world.resolver.poll_timeout() {
            world.now = until;
            world.resolver.on_time(until);
            world.poll();
        }
        assert!(world.running.is_empty(), "seed {seed}: {:?}", world.running);
        (found, most) = (found + world.found, most.max(world.queries));
    }
    assert!(found > 300, "too few targets to say anything: {found}");
    assert!(most > 20, "too few questions to say anything: {most}");
}

/// Every NAPTR leads to more SRV records and every SRV to more hosts, none with an address. The
/// number of queries must stay bounded.
#[test]
fn endless_referrals_are_bounded() {
    let mut resolver = Resolver::new(from_seed([3; 32]));
    let supported = SupportedTransports {
        transports: vec![Transport::Udp, Transport::Tcp],
        ipv4: true,
        ipv6: true,
    };
    let now = Instant::START;
    resolver.begin(&Uri::parse("sip:maze.example").unwrap(), &supported, now);
    let mut queries = 0;
    while let Some(query) = resolver.poll_question() {
        queries += 1;
        let name = |number: usize| Name::read(&format!("n{number}.{}", query.name)).unwrap();
        let data = |number: usize| match query.kind {
            RecordType::Naptr => Some(RecordData::Naptr {
                order: 1,
                preference: 1,
                flags: "s".into(),
                service: "SIP+D2U".into(),
                replacement: name(number),
            }),
            RecordType::Srv => Some(RecordData::Srv(Srv {
                priority: 1,
                weight: 1,
                port: 5060,
                target: name(number),
            })),
            RecordType::A | RecordType::Aaaa => None,
        };
        let record = |data| Record {
            owner: query.name.clone(),
            ttl: 1,
            data,
        };
        let reply = Reply::Answer {
            answer: (0..50).filter_map(data).map(record).collect(),
            additional: Vec::new(),
            negative_ttl: 1,
        };
        resolver.on_reply(&query, reply, now);
    }
    assert!(resolver.poll_end().expect("a final result").1.is_err());
    assert!(
        queries <= QUERIES_PER_RESOLUTION_MAX + 2 * TARGETS_MAX,
        "{queries}"
    );
}

/// The trunk's name is looked up between the others, and must stay in the bounded cache.
#[test]
fn flood_of_names_does_not_evict_active_entry() {
    let mut resolver = Resolver::new(from_seed([4; 32]));
    let supported = SupportedTransports {
        transports: vec![Transport::Udp],
        ipv4: true,
        ipv6: false,
    };
    let mut queried = 0;
    for number in 0..DNS_CACHE_ENTRIES_MAX * 2 {
        for host in [format!("n{number}.example"), "trunk.example".to_owned()] {
            let uri = format!("sip:{host}:5060");
            resolver.begin(&Uri::parse(&uri).unwrap(), &supported, Instant::START);
            while let Some(query) = resolver.poll_question() {
                queried += usize::from(host == "trunk.example");
                let record = Record {
                    owner: query.name.clone(),
                    ttl: 3_600,
                    data: RecordData::Address([192, 0, 2, 1].into()),
                };
                let reply = Reply::Answer {
                    answer: vec![record],
                    additional: Vec::new(),
                    negative_ttl: 0,
                };
                resolver.on_reply(&query, reply, Instant::START);
            }
            assert!(resolver.poll_end().expect("a lookup result").1.is_ok());
        }
    }
    assert_eq!(queried, 1);
}
