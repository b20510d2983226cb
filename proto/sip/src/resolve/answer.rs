//! Extracts a bounded set of usable records from a DNS response.
//!
//! A response is untrusted input, so the number of records, addresses and CNAME steps is limited.
//! Records that SIP cannot use are dropped here: NAPTR records of other services, SRV records with
//! port 0, and addresses that are not unicast. An answer has a single TTL, the lowest of everything
//! that contributed to it.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use callring_base::dns::{Name, Question, Record, RecordData, RecordType, Reply, Srv};
use callring_base::flow::Transport;
use callring_base::limits::{
    ADDRESSES_PER_NAME_MAX, ALIASES_MAX, DNS_RECORDS_MAX, DNS_TTL_MAX, DNS_TTL_MIN,
};
use callring_base::sort::DynSort as _;

/// The estimated memory of one additional record set, without its name and records.
const RECORD_SET_OVERHEAD_BYTES: usize = 64;
/// The estimated memory of one NAPTR or SRV record, without the text of its name.
const RECORD_OVERHEAD_BYTES: usize = 32;
/// The memory of one IP address.
const ADDRESS_BYTES: usize = 17;

/// The usable records of one DNS response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct DnsAnswer {
    pub(super) records: Arc<Records>,
    /// The TTL of the answer, including its additional records.
    pub(super) ttl: Duration,
    /// Records from the additional section. They are used only with this answer and are not cached
    /// separately, so that one domain cannot poison the records of another.
    pub(super) additional: Vec<(Question, Arc<Records>)>,
}

/// The records of one type, possibly none.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Records {
    Naptr(Vec<Naptr>),
    Srv(Vec<Srv>),
    Addresses(Vec<IpAddr>),
}

/// A NAPTR record for a SIP transport. Values sort in order of preference.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Naptr {
    pub(super) order: u16,
    pub(super) preference: u16,
    pub(super) transport: Transport,
    pub(super) replacement: Name,
}

/// Whether a record belongs to the record set that is being collected.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RecordMatch {
    /// It has the set's type. Its TTL counts even if the record itself is dropped.
    InSet,
    OtherType,
}

impl DnsAnswer {
    /// Extracts the answer to `question`, or returns `None` if the query failed. The cost is
    /// bounded, because only the first `DNS_RECORDS_MAX` records of each section are read.
    pub(super) fn from_reply(question: &Question, reply: Reply) -> Option<Self> {
        let Reply::Answer {
            answer,
            additional,
            negative_ttl,
        } = reply
        else {
            return None;
        };

        let mut ttl = u32::MAX;
        let owner = canonical_name(question, &answer, &mut ttl);
        let (records, min_ttl) = Records::pick(&owner, question.kind, &answer);
        let additional_sets = if records.is_empty() {
            // A negative answer, possibly at the end of a CNAME chain.
            ttl = ttl.min(negative_ttl);
            Vec::new()
        } else {
            ttl = ttl.min(min_ttl);
            records.additional(&additional, &mut ttl)
        };

        let ttl = Duration::from_secs(ttl.into()).clamp(DNS_TTL_MIN, DNS_TTL_MAX);
        Some(Self {
            records: Arc::new(records),
            ttl,
            additional: additional_sets,
        })
    }

    /// The approximate memory use in bytes.
    pub(super) fn size(&self) -> usize {
        self.additional
            .iter()
            .map(|(question, records)| {
                let name_len = question.name.as_str().len();
                records
                    .size()
                    .saturating_add(name_len)
                    .saturating_add(RECORD_SET_OVERHEAD_BYTES)
            })
            .fold(self.records.size(), usize::saturating_add)
    }
}

/// Follows CNAMEs to the canonical name (RFC 1034 3.6.2), lowering `ttl` on the way. The number of
/// steps is bounded, so loops terminate.
fn canonical_name(question: &Question, answer: &[Record], ttl: &mut u32) -> Name {
    let mut owner = question.name.clone();
    for _ in 0..ALIASES_MAX {
        let alias = answer
            .iter()
            .take(DNS_RECORDS_MAX)
            .find_map(|record| match &record.data {
                RecordData::Cname(name) if record.owner == owner => Some((name, record.ttl)),
                _ => None,
            });
        let Some((name, alias_ttl)) = alias else {
            break;
        };
        *ttl = alias_ttl.min(*ttl);
        owner = name.clone();
    }
    owner
}

impl Records {
    pub(super) fn is_empty(&self) -> bool {
        match self {
            Self::Naptr(records) => records.is_empty(),
            Self::Srv(records) => records.is_empty(),
            Self::Addresses(addresses) => addresses.is_empty(),
        }
    }

    /// The usable records with this owner and type, and their lowest TTL.
    fn pick(owner: &Name, kind: RecordType, section: &[Record]) -> (Self, u32) {
        let mut ttl = u32::MAX;
        let mut found = match kind {
            RecordType::Naptr => Self::Naptr(Vec::new()),
            RecordType::Srv => Self::Srv(Vec::new()),
            RecordType::A | RecordType::Aaaa => Self::Addresses(Vec::new()),
        };

        for record in section.iter().take(DNS_RECORDS_MAX) {
            if record.owner == *owner && found.add(kind, &record.data) == RecordMatch::InSet {
                ttl = ttl.min(record.ttl);
            }
        }

        if let Self::Naptr(records) = &mut found {
            records.dyn_sort();
        }
        (found, ttl)
    }

    /// Adds the record if it is usable. These records have the type `kind`.
    fn add(&mut self, kind: RecordType, data: &RecordData) -> RecordMatch {
        match (self, data) {
            (Self::Srv(records), RecordData::Srv(srv)) => {
                // Port zero is unusable, except in a record that marks the service as unavailable.
                if srv.port != 0 || srv.target.is_root() {
                    records.push(srv.clone());
                }
                RecordMatch::InSet
            }
            (Self::Addresses(addresses), RecordData::Address(address)) => {
                if address.is_ipv6() != (kind == RecordType::Aaaa) {
                    return RecordMatch::OtherType;
                }

                let has_space = addresses.len() < ADDRESSES_PER_NAME_MAX;
                if has_space && is_unicast(*address) && !addresses.contains(address) {
                    addresses.push(*address);
                }
                RecordMatch::InSet
            }
            (Self::Naptr(records), data @ RecordData::Naptr { .. }) => {
                records.extend(Naptr::from_data(data));
                RecordMatch::InSet
            }
            _ => RecordMatch::OtherType,
        }
    }

    /// The additional records for the names that these records refer to. Lowers `ttl` to theirs.
    fn additional(&self, additional: &[Record], ttl: &mut u32) -> Vec<(Question, Arc<Self>)> {
        let referenced: Vec<&Name> = match self {
            Self::Naptr(records) => records.iter().map(|naptr| &naptr.replacement).collect(),
            Self::Srv(records) => records.iter().map(|srv| &srv.target).collect(),
            Self::Addresses(_) => return Vec::new(),
        };

        // A record set is either complete or absent (RFC 2181 5.2, 9).
        let mut found: BTreeMap<Question, Self> = BTreeMap::new();
        for record in additional.iter().take(DNS_RECORDS_MAX) {
            let (kind, empty) = match &record.data {
                RecordData::Srv(_) => (RecordType::Srv, Self::Srv(Vec::new())),
                RecordData::Address(IpAddr::V4(_)) => (RecordType::A, Self::Addresses(Vec::new())),
                RecordData::Address(IpAddr::V6(_)) => {
                    (RecordType::Aaaa, Self::Addresses(Vec::new()))
                }
                RecordData::Cname(_) | RecordData::Naptr { .. } => continue,
            };

            // A NAPTR answer may include SRV records and also the addresses of their targets.
            let may_be_srv_target = matches!(self, Self::Naptr(_)) && kind != RecordType::Srv;
            if !may_be_srv_target && !referenced.contains(&&record.owner) {
                continue;
            }

            let name = record.owner.to_absolute();
            let records = found.entry(Question { name, kind }).or_insert(empty);
            if records.add(kind, &record.data) == RecordMatch::InSet {
                *ttl = record.ttl.min(*ttl);
            }
        }

        found.retain(|_, records| !records.is_empty());
        found
            .into_iter()
            .map(|(question, records)| (question, Arc::new(records)))
            .collect()
    }

    /// The approximate memory use in bytes.
    fn size(&self) -> usize {
        let name_size = |name: &Name| name.as_str().len().saturating_add(RECORD_OVERHEAD_BYTES);
        match self {
            Self::Naptr(records) => records
                .iter()
                .map(|naptr| name_size(&naptr.replacement))
                .fold(0, usize::saturating_add),
            Self::Srv(records) => records
                .iter()
                .map(|srv| name_size(&srv.target))
                .fold(0, usize::saturating_add),
            Self::Addresses(addresses) => addresses.len().saturating_mul(ADDRESS_BYTES),
        }
    }
}

impl Naptr {
    /// Returns `None` unless the record is for a SIP transport and leads to SRV records (RFC 3263
    /// 4.1).
    fn from_data(data: &RecordData) -> Option<Self> {
        const SERVICES: [(&str, Transport); 3] = [
            ("SIP+D2U", Transport::Udp),
            ("SIP+D2T", Transport::Tcp),
            ("SIPS+D2T", Transport::Tls),
        ];

        let RecordData::Naptr {
            order,
            preference,
            flags,
            service,
            replacement,
        } = data
        else {
            return None;
        };

        let (_, transport) = SERVICES
            .iter()
            .find(|(name, _)| service.eq_ignore_ascii_case(name))?;
        if !flags.eq_ignore_ascii_case("s") || replacement.is_root() {
            return None;
        }

        Some(Self {
            order: *order,
            preference: *preference,
            transport: *transport,
            replacement: replacement.clone(),
        })
    }
}

/// Whether `address` is a unicast address.
fn is_unicast(address: IpAddr) -> bool {
    let broadcast = matches!(address, IpAddr::V4(address) if address.is_broadcast());
    !address.is_unspecified() && !address.is_multicast() && !broadcast
}
