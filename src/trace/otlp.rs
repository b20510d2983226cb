//! Exports traced calls to OpenTelemetry, using OTLP over HTTP with JSON. Delivery is best effort.
//!
//! The call key is the trace id. The member that ends a call sends its root span, and the member
//! that performs a step sends that step's child span.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::time::Duration;

use callring_proto::io::Step;
use hyper::Method;
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use super::entry::{Entry, EntryKind};
use super::explain::sentence;
use crate::http::{Client, Url};
use crate::util::spawn;

/// The maximum number of spans in the queue, and in one request.
const QUEUE_MAX: usize = 4_096;
const EXPORT_INTERVAL: Duration = Duration::from_secs(1);
const TIMEOUT: Duration = Duration::from_secs(10);
const RESPONSE_BYTES_MAX: usize = 64 << 10;
/// Span kinds.
const INTERNAL: u8 = 1;
const SERVER: u8 = 2;

/// A handle to the export task, which runs until the handle is dropped.
#[derive(Debug)]
pub(super) struct Exporter(mpsc::Sender<(Url, Value)>);

impl Exporter {
    pub(super) fn start() -> Self {
        let (spans, waiting) = mpsc::channel(QUEUE_MAX);
        spawn(post(waiting));
        Self(spans)
    }

    pub(super) fn export(&self, url: Option<&Url>, entry: &Entry) {
        if let Some(both) = url.and_then(|url| Some((url.clone(), span(entry)?))) {
            let _ = self.0.try_send(both); // best effort
        }
    }
}

async fn post(mut waiting: mpsc::Receiver<(Url, Value)>) {
    let (mut client, mut batch, mut failed) = (None, Vec::new(), false);
    while waiting.recv_many(&mut batch, QUEUE_MAX).await > 0 {
        let client = client.get_or_insert_with(|| Client::new(true));
        let (mut urls, spans): (Vec<Url>, Vec<Value>) = batch.drain(..).unzip();
        let Some(url) = urls.pop() else { continue };
        let resource = json!({ "attributes": [attribute("service.name", "callring")] });
        let all = json!([{ "resource": resource, "scopeSpans": [{ "spans": spans }] }]);
        let body = json!({ "resourceSpans": all }).to_string().into();
        let kind = [("content-type", "application/json")];
        let sent = client.send((Method::POST, &url), &kind, body, RESPONSE_BYTES_MAX);
        let reason = match timeout(TIMEOUT, sent).await {
            Ok(Ok(response)) if response.status().is_success() => None,
            Ok(Ok(response)) => Some(response.status().to_string()),
            Ok(Err(error)) => Some(error.to_string()),
            Err(_) => Some("timed out".to_owned()),
        };
        if !std::mem::replace(&mut failed, reason.is_some()) && failed {
            tracing::warn!(%url, why = reason, "OpenTelemetry export failed; spans are lost");
        }
        sleep(EXPORT_INTERVAL).await;
    }
}

fn attribute(key: &str, value: &str) -> Value {
    json!({ "key": key, "value": { "stringValue": value } })
}

fn span(entry: &Entry) -> Option<Value> {
    let description = sentence(entry)?;
    let mut attributes = vec![attribute("callring.member", &entry.member)];
    attributes.push(attribute("callring.what", &description));
    let root = format!("{:016x}", entry.key.nonce);
    let (name, took_us) = match &entry.what {
        EntryKind::Message(_) => return None,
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
            Step::Released { held_us: us, .. } | Step::Stood { after_us: us } => {
                (json!("held"), us)
            }
            _ => (json!(step)["step"].take(), 0),
        },
    };
    let mut own = DefaultHasher::new();
    entry.identity().hash(&mut own);
    let (kind, id, parent) = match entry.what {
        EntryKind::End(_) => (SERVER, root, String::new()),
        _ => (INTERNAL, format!("{:016x}", own.finish()), root),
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
