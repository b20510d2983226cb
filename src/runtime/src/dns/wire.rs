//! DNS message encoding and decoding (RFC 1035 4), using the `domain` crate.

use std::io;

use callring_proto::base::limits::DNS_RECORDS_MAX;
use callring_proto::sip::resolve::{Name, Question, Record, RecordData, RecordType, Reply, Srv};
use domain::base::iana::Rcode;
use domain::base::message::RecordSection;
use domain::base::{Message, MessageBuilder, ParsedName, Rtype};
use domain::rdata::AllRecordData;

type AnyName = domain::base::Name<Vec<u8>>;
type Rdata<'a> = AllRecordData<&'a [u8], ParsedName<&'a [u8]>>;

/// An encoded query with a random ID.
pub(super) struct Query(Message<Vec<u8>>);

/// A response that matches a `Query`.
pub(super) struct DnsResponse<'a>(&'a Message<[u8]>);

impl Query {
    pub(super) fn new(query: &Question) -> io::Result<Self> {
        let name = format!("{}.", query.name.as_str());
        let name: AnyName = name.parse().map_err(io::Error::other)?;
        let kind = match query.kind {
            RecordType::Naptr => Rtype::NAPTR,
            RecordType::Srv => Rtype::SRV,
            RecordType::A => Rtype::A,
            RecordType::Aaaa => Rtype::AAAA,
        };

        let number = getrandom::u32().map_err(io::Error::other)?;
        let [first, second, ..] = number.to_be_bytes();
        let mut message = MessageBuilder::new_vec();
        message
            .header_mut()
            .set_id(u16::from_be_bytes([first, second]));
        message.header_mut().set_rd(true);

        // No EDNS, because some forwarders mishandle it. Responses over 512 bytes are fetched over
        // TCP.
        let mut message = message.question();
        message.push((name, kind)).map_err(io::Error::other)?;
        Ok(Self(message.into_message()))
    }

    pub(super) fn as_bytes(&self) -> &[u8] {
        self.0.as_slice()
    }

    /// Parses `bytes`. Returns `None` unless they are a response to this query.
    pub(super) fn match_response<'a>(&self, bytes: &'a [u8]) -> Option<DnsResponse<'a>> {
        let message = Message::from_slice(bytes).ok()?;
        message.is_answer(&self.0).then_some(DnsResponse(message))
    }
}

impl DnsResponse<'_> {
    pub(super) fn is_truncated(&self) -> bool {
        self.0.header().tc()
    }

    /// Converts the response for the resolver.
    ///
    /// # Errors
    /// If the RCODE is neither NOERROR nor NXDOMAIN, or the message is malformed.
    pub(super) fn reply(&self) -> io::Result<Reply> {
        let code = self.0.header().rcode();
        if code != Rcode::NOERROR && code != Rcode::NXDOMAIN {
            return Err(io::Error::other(format!("the server returned {code}")));
        }

        let malformed = |_| io::Error::other("malformed response");
        let (_, answer, authority, additional) = self.0.sections().map_err(malformed)?;
        Ok(Reply::Answer {
            answer: records(answer),
            additional: records(additional),
            negative_ttl: negative_ttl(authority),
        })
    }
}

/// Returns the section's well-formed records of the types that the resolver uses.
fn records(section: RecordSection<'_, [u8]>) -> Vec<Record> {
    section
        .limit_to::<Rdata<'_>>()
        .take(DNS_RECORDS_MAX)
        .filter_map(Result::ok)
        .filter_map(|record| {
            Some(Record {
                owner: name(record.owner())?,
                ttl: record.ttl().as_secs(),
                data: data(record.data())?,
            })
        })
        .collect()
}

fn data(data: &Rdata<'_>) -> Option<RecordData> {
    Some(match data {
        AllRecordData::Cname(cname) => RecordData::Cname(name(cname.cname())?),
        AllRecordData::A(a) => RecordData::Address(a.addr().into()),
        AllRecordData::Aaaa(aaaa) => RecordData::Address(aaaa.addr().into()),
        AllRecordData::Srv(srv) => RecordData::Srv(Srv {
            priority: srv.priority(),
            weight: srv.weight(),
            port: srv.port(),
            target: name(srv.target())?,
        }),
        AllRecordData::Naptr(naptr) => RecordData::Naptr {
            order: naptr.order(),
            preference: naptr.preference(),
            flags: String::from_utf8_lossy(naptr.flags().as_slice()).into(),
            service: String::from_utf8_lossy(naptr.services().as_slice()).into(),
            replacement: name(naptr.replacement())?,
        },
        _ => return None,
    })
}

/// Returns `None` for an invalid host name, whose text form contains escapes.
fn name(name: &ParsedName<&[u8]>) -> Option<Name> {
    Name::read(&name.to_string())
}

/// The negative caching TTL: the smaller of the SOA record's TTL and its MINIMUM field (RFC 2308
/// 5).
fn negative_ttl(authority: RecordSection<'_, [u8]>) -> u32 {
    authority
        .limit_to::<Rdata<'_>>()
        .take(DNS_RECORDS_MAX)
        .find_map(|record| {
            let record = record.ok()?;
            let AllRecordData::Soa(soa) = record.data() else {
                return None;
            };
            Some(record.ttl().as_secs().min(soa.minimum().as_secs()))
        })
        .unwrap_or_default()
}
