//! Encodes trace entries as OpenTelemetry spans, in the JSON form of OTLP.
//!
//! The call key is the trace id. The member that ends a call sends its root span, and the member
//! that performs a step sends that step's child span.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use bytes::Bytes;
use callring_proto::io::Step;
use serde_json::{Value, json};

use super::entry::{Entry, EntryKind};
use super::explain::sentence;

/// Span kinds.
const INTERNAL: u8 = 1;
const SERVER: u8 = 2;

/// Returns the body of a request that exports `spans`.
pub(super) fn request_body(spans: &[Value]) -> Bytes {
    let resource = json!({ "attributes": [attribute("service.name", "callring")] });
    let resource_spans = json!([{ "resource": resource, "scopeSpans": [{ "spans": spans }] }]);
    json!({ "resourceSpans": resource_spans })
        .to_string()
        .into()
}

fn attribute(key: &str, value: &str) -> Value {
    json!({ "key": key, "value": { "stringValue": value } })
}

/// Encodes an entry as a span. Returns `None` for a SIP message, and for an event of the timeline.
pub(super) fn span(entry: &Entry) -> Option<Value> {
    let description = sentence(entry)?;
    let mut attributes = vec![
        attribute("callring.member", &entry.member),
        attribute("callring.what", &description),
    ];
    let root_id = format!("{:016x}", entry.key.nonce);

    // A span ends at the time of its entry, and began `took_us` earlier.
    let (name, took_us) = match &entry.what {
        EntryKind::Message(_) | EntryKind::Event(_) => return None,
        EntryKind::End(end) => {
            let [from, to] = &end.parties;
            let fields = [
                ("sip.call_id", &end.call_id),
                ("sip.from", from),
                ("sip.to", to),
            ];
            attributes.extend(fields.map(|(key, value)| attribute(key, value)));
            (json!("call"), end.duration_ms.saturating_mul(1_000))
        }
        EntryKind::Step(step) => match **step {
            // These steps report a wait: for replication, or for the check for a duplicate INVITE.
            Step::Released { held_us: us, .. } | Step::Reserved { after_us: us } => {
                (json!("held"), us)
            }
            // Any other step takes no time, and is named after its tag in JSON.
            _ => (json!(step)["step"].take(), 0),
        },
    };

    // Every member can derive the root span's id from the call key, and so name it as the parent.
    let mut hasher = DefaultHasher::new();
    entry.identity().hash(&mut hasher);
    let (kind, id, parent) = match entry.what {
        EntryKind::End(_) => (SERVER, root_id, String::new()),
        _ => (INTERNAL, format!("{:016x}", hasher.finish()), root_id),
    };

    Some(json!({
        "traceId": format!("{:032x}", u128::from_be_bytes(entry.key.to_bytes())),
        "spanId": id,
        "parentSpanId": parent,
        "name": name,
        "kind": kind,
        "startTimeUnixNano": format!("{}000", entry.at_us.saturating_sub(took_us)),
        "endTimeUnixNano": format!("{}000", entry.at_us),
        "attributes": attributes,
    }))
}
