//! Parses and validates a REGISTER request: RFC 3261 10.3 steps 1 to 6 except authentication, RFC
//! 3327 and RFC 5626.
//!
//! Nothing here reads the bindings. [`screen`] runs before authentication and determines the user.
//! [`RegisterRequest::parse`] then extracts what the update needs: the contacts with their
//! requested expiries, the Path, and the SIP Outbound parameters.

use std::borrow::Cow;
use std::hash::{Hash, Hasher};

use siphasher::sip::SipHasher13;

use crate::header::{HeaderName, NameAddr};
use crate::message::Message;
use crate::nat::{Reachability, endpoint_via};
use crate::uri::Uri;
use callring_base::flow::Flow;

/// The option tags that the registrar supports.
const OPTION_TAGS: [&str; 3] = ["path", "outbound", "gruu"];
/// The maximum number of contacts in one request. More get 400.
const CONTACTS_MAX: usize = 16;
/// The number of characters of User-Agent that are stored.
const AGENT_MAX: usize = 64;

/// The error response to a REGISTER.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RegisterRejection {
    /// The status code.
    pub status: u16,
    /// The reason phrase.
    pub reason: &'static str,
    /// Additional header fields.
    pub fields: Vec<(&'static str, String)>,
}

impl RegisterRejection {
    pub(super) const fn new(status: u16, reason: &'static str) -> Self {
        Self {
            status,
            reason,
            fields: Vec::new(),
        }
    }

    pub(super) fn with(mut self, name: &'static str, value: impl Into<String>) -> Self {
        self.fields.push((name, value.into()));
        self
    }
}

/// A contact that a REGISTER adds, refreshes or removes.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct ContactUpdate {
    /// The value, without `expires`.
    pub(super) value: String,
    /// `q` in thousandths.
    pub(super) weight: u16,
    /// The requested expiry in seconds. Zero removes the contact, and `None` selects the default.
    pub(super) expires: Option<u32>,
}

/// The operation that a REGISTER requests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Operation {
    /// Remove all bindings (`Contact: *`).
    RemoveAll,
    /// Update these contacts. An empty list only queries the bindings.
    Update(Vec<ContactUpdate>),
}

/// A parsed REGISTER.
#[derive(Clone, Debug)]
pub(super) struct RegisterRequest {
    /// The ID of the entry that the request updates. Parsing sets it to a hash of the Call-ID and
    /// `reg-id`. The update later adds one for each time that the user agent has restarted with
    /// that Call-ID.
    pub(super) id: u64,
    pub(super) cseq: u32,
    /// A hash of the From tag.
    pub(super) from_tag: u64,
    /// Whether calls depend on a NAT mapping that only refreshes keep open.
    pub(super) behind_nat: bool,
    pub(super) operation: Operation,
    /// The Path values (RFC 3327).
    pub(super) path: Vec<String>,
    /// The first `+sip.instance` parameter, which identifies the user agent (RFC 5626).
    pub(super) instance: Option<String>,
    /// The `reg-id` parameter, which identifies one flow of the instance.
    pub(super) reg_id: Option<u32>,
    /// The start of the User-Agent header.
    pub(super) agent: String,
    /// Whether the user agent supports SIP Outbound (RFC 5626).
    pub(super) outbound: bool,
}

/// The canonical address-of-record of a SIP URI (NAMES.md N1), or `None` if it has no user.
#[must_use]
pub fn aor_of(uri: &Uri<'_>) -> Option<String> {
    let user = uri
        .user_text()
        .filter(|user| !user.is_empty() && uri.is_sip())?;
    Some(format!(
        "sip:{user}@{}",
        uri.host.as_str().to_ascii_lowercase()
    ))
}

/// The address-of-record in a REGISTER's To, if it belongs to one of `domains`. An IP address as
/// host maps to the first domain, since many user agents are configured with only the address.
#[must_use]
pub fn aor_in(request: &Message, domains: &[String]) -> Option<String> {
    aor_among(&request.to().ok()?.uri, domains)
}

/// The address-of-record of `uri` within `domains`. An IP address as host maps to the first domain.
#[must_use]
pub fn aor_among(uri: &Uri<'_>, domains: &[String]) -> Option<String> {
    let aor = aor_of(uri)?;
    let host = uri.host.as_str();
    if domains
        .iter()
        .any(|domain| domain.eq_ignore_ascii_case(host))
    {
        return Some(aor);
    }

    let (user, _) = aor.rsplit_once('@')?;
    // A trailing dot does not change the name (RFC 1034 3.1).
    let without_dot = host.strip_suffix('.').and_then(|host| {
        domains
            .iter()
            .find(|domain| domain.eq_ignore_ascii_case(host))
    });
    let domain = match without_dot {
        Some(domain) => domain,
        None if uri.host.ip().is_some() => domains.first()?,
        None => return None,
    };
    Some(format!("{user}@{}", domain.to_ascii_lowercase()))
}

/// Checks a REGISTER before authentication and returns its address-of-record.
///
/// # Errors
/// 420 for an unsupported extension, or 404 for a domain that is not local.
pub fn screen(request: &Message, domains: &[String]) -> Result<String, RegisterRejection> {
    let is_supported = |tag: &str| {
        OPTION_TAGS
            .iter()
            .any(|supported| supported.eq_ignore_ascii_case(tag))
    };
    let unknown: Vec<&str> = request.require().filter(|tag| !is_supported(tag)).collect();
    if !unknown.is_empty() {
        let rejection = RegisterRejection::new(420, "Bad Extension");
        return Err(rejection.with("Unsupported", unknown.join(", ")));
    }

    aor_in(request, domains).ok_or_else(|| RegisterRejection::new(404, "Not Our Domain"))
}

/// An unkeyed hash that is the same on every member.
pub(super) fn stable_hash(parts: &(impl Hash + ?Sized)) -> u64 {
    let mut hash = SipHasher13::new();
    parts.hash(&mut hash);
    hash.finish()
}

/// The URI of a Contact value without its headers, for use as a Request-URI (RFC 3261 19.1.1).
pub(super) fn uri_of(value: &str) -> Option<String> {
    let address = NameAddr::parse(value).ok()?;
    Some(address.uri.without_headers().to_owned())
}

/// Whether two Contact values have equivalent URIs (RFC 3261 19.1.4).
pub(super) fn same_uri(left: &str, right: &str) -> bool {
    let parse = |text| NameAddr::parse(text).ok();
    match (parse(left), parse(right)) {
        (Some(left), Some(right)) => left.uri.is_equivalent(&right.uri),
        _ => false,
    }
}

impl RegisterRequest {
    /// Parses a REGISTER, or returns the 400 response if its contacts are invalid.
    pub(super) fn parse(request: &Message, source: &Flow) -> Result<Self, RegisterRejection> {
        let contacts: Vec<&str> = request.values(HeaderName::Contact).collect();
        if contacts.len() > CONTACTS_MAX {
            return Err(RegisterRejection::new(400, "Too Many Contacts"));
        }

        let mut instance = None;
        let mut reg_id = None;
        let operation = if contacts.iter().any(|value| value.trim() == "*") {
            // `*` must be the only contact and requires a zero expiry (RFC 3261 10.3).
            if contacts.len() > 1 || request.expires() != Some(0) {
                return Err(RegisterRejection::new(400, "Contact * Needs Expires 0"));
            }
            Operation::RemoveAll
        } else {
            let mut updates = Vec::new();
            for value in &contacts {
                let contact = parse_contact(value, request.expires())?;
                instance = instance.or(contact.instance);
                reg_id = reg_id.or(contact.reg_id);
                updates.push(contact.update);
            }
            if reg_id.is_some() && contacts.len() > 1 {
                // RFC 5626 4.2.1.
                return Err(RegisterRejection::new(400, "One Contact With reg-id"));
            }
            Operation::Update(updates)
        };

        let agent = request.header_named("User-Agent").unwrap_or_default();
        let outbound = request.lists(HeaderName::Supported, "outbound");
        // A `reg-id` has no meaning without an instance ID.
        if instance.is_none() {
            reg_id = None;
        }

        Ok(Self {
            id: stable_hash(&(request.call_id(), reg_id)),
            cseq: request.cseq_number(),
            from_tag: stable_hash(&request.from_tag()),
            behind_nat: reg_id.is_none() && is_behind_nat(request, source),
            operation,
            path: request.owned_values(HeaderName::Path),
            instance,
            reg_id,
            agent: agent.chars().take(AGENT_MAX).collect(),
            outbound,
        })
    }

    /// The listed contacts.
    pub(super) fn updates(&self) -> &[ContactUpdate] {
        match &self.operation {
            Operation::Update(updates) => updates,
            Operation::RemoveAll => &[],
        }
    }

    /// Whether both the user agent and its edge proxy, if any, support SIP Outbound (RFC 5626 6).
    pub(super) fn has_outbound(&self) -> bool {
        let has_ob = |value: &String| {
            NameAddr::parse(value).is_ok_and(|proxy| proxy.uri.param("ob").is_some())
        };
        self.outbound && self.reg_id.is_some() && self.path.last().is_none_or(has_ob)
    }

    /// Discards the Path unless its first hop is the request's source. Otherwise any authenticated
    /// user could direct calls to an arbitrary host. Without a Path, calls use the flow (transport
    /// path) on which the REGISTER arrived.
    pub(super) fn drop_untrusted_path(&mut self, flow: &Flow) {
        let host = self
            .path
            .first()
            .and_then(|value| NameAddr::parse(value).ok())
            .and_then(|address| address.uri.host.ip());
        if host.is_none_or(|ip| ip.to_canonical() != flow.remote.ip().to_canonical()) {
            self.path.clear();
        }
    }

    /// Whether the request only queries the bindings.
    pub(super) fn is_query(&self) -> bool {
        matches!(&self.operation, Operation::Update(updates) if updates.is_empty())
    }
}

/// Classifies each contact of a REGISTER that arrived over UDP.
fn reachability(request: &Message, source: &Flow) -> impl Iterator<Item = Reachability> {
    let via = endpoint_via(request);
    let is_udp = !source.is_stream();
    request
        .values(HeaderName::Contact)
        .filter(move |_| is_udp)
        .flat_map(NameAddr::parse)
        .map(move |contact| Reachability::of(&contact.uri, via.as_ref(), source.remote))
}

/// Whether a REGISTER over UDP came through a NAT. Calls never go to a host other than the
/// request's source, so a Contact with another host's address counts as behind a NAT too.
fn is_behind_nat(request: &Message, source: &Flow) -> bool {
    reachability(request, source)
        .any(|contact| matches!(contact, Reachability::Nat | Reachability::OtherHost))
}

/// The flow over which the sender of a REGISTER is called: `source`, with the port of the Contact
/// if the sender does not listen on its source port (NAMES.md N15).
#[must_use]
pub fn flow_to_bind(request: &Message, source: &Flow) -> Flow {
    let mut flow = source.clone();
    if let Some(Reachability::ListeningPort(port)) = reachability(request, source).next() {
        flow.remote.set_port(port);
    }
    flow
}

/// One Contact of a REGISTER.
struct ParsedContact {
    update: ContactUpdate,
    /// The `+sip.instance` parameter.
    instance: Option<String>,
    reg_id: Option<u32>,
}

/// Parses one Contact. `expires` is the value of the request's Expires header.
fn parse_contact(value: &str, expires: Option<u32>) -> Result<ParsedContact, RegisterRejection> {
    let bad = || RegisterRejection::new(400, "Bad Contact");
    let address = NameAddr::parse(value).map_err(|_| bad())?;
    if !address.uri.is_sip() {
        return Err(bad());
    }

    let unquoted = |name| address.params.get(name).map(|param| param.text());
    let expires = match unquoted("expires") {
        Some(text) => match text.trim().parse::<u64>() {
            Ok(seconds) => Some(u32::try_from(seconds).unwrap_or(u32::MAX)),
            // A malformed value counts as 3600 (RFC 3261 20.10).
            Err(_) => Some(3_600),
        },
        None => expires,
    };

    // Store the value without the parameters that the registrar sets in its response.
    let mut stored_value = format!("<{}>", address.uri.as_str());
    let set_by_registrar = ["expires", "pub-gruu", "temp-gruu"];
    for param in address
        .params
        .iter()
        .filter(|param| !set_by_registrar.iter().any(|name| param.is(name)))
    {
        stored_value.push(';');
        stored_value.push_str(param.raw);
    }

    Ok(ParsedContact {
        update: ContactUpdate {
            value: stored_value,
            weight: parse_q_value(unquoted("q").as_deref()),
            expires,
        },
        instance: unquoted("+sip.instance").map(Cow::into_owned),
        reg_id: unquoted("reg-id")
            .and_then(|text| text.trim().parse::<u32>().ok())
            .filter(|id| *id > 0),
    })
}

/// Parses `q` into thousandths. A missing or invalid value gives the highest preference.
fn parse_q_value(q: Option<&str>) -> u16 {
    let Some(text) = q.map(str::trim) else {
        return 1_000;
    };

    let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
    let digits: String = fraction.chars().chain("000".chars()).take(3).collect();
    match (whole, digits.parse::<u16>()) {
        ("0" | "", Ok(thousandths)) => thousandths,
        _ => 1_000,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn trailing_dot_gives_the_same_aor() {
        let domains = ["example.org".to_owned(), "example.com".to_owned()];
        let aor = |uri| aor_among(&Uri::parse(uri).unwrap(), &domains);
        assert_eq!(
            aor("sip:alice@Example.com.").unwrap(),
            "sip:alice@example.com"
        );
        assert_eq!(aor("sip:alice@example.net."), None);
    }
}
