//! Builds messages that leave no transaction behind: stateless responses, which every member
//! derives alike from the same request, and OPTIONS probes.

use bytes::Bytes;

use crate::shard::common::Identifiers;
use callring_base::flow::Flow;
use callring_base::ids::CallId;
use callring_sip::leg::{branch_hash, reply_flow};
use callring_sip::locator::Sealer;
use callring_sip::message::Message;
use callring_sip::method::Method;
use callring_sip::screening::stateless_parts;
use callring_sip::write::{RequestBuilder, ResponseBuilder};

/// Builds a stateless response and its flow.
pub(crate) fn build_stateless(
    sealer: &Sealer,
    request: &Message,
    flow: &Flow,
    status: u16,
    reason: Option<&str>,
    fields: &[(&str, impl AsRef<str>)],
) -> Option<(Flow, Bytes)> {
    let parts = stateless_parts(request);
    let parts: Vec<&[u8]> = parts.iter().map(String::as_bytes).collect();
    let tag = sealer.stateless_tag(&parts);

    let mut builder = ResponseBuilder::new(request, status)
        .source(flow.remote)
        .to_tag(tag.as_ref());
    if let Some(reason) = reason {
        builder = builder.reason(reason);
    }
    for (name, value) in fields {
        builder = builder.header(*name, value.as_ref());
    }

    let written = builder
        .build()
        .inspect_err(|error| tracing::debug!(%error, "cannot build a response"));
    Some((reply_flow(request, flow), written.ok()?))
}

/// Builds an OPTIONS probe whose response is routed to `key`. Returns its Call-ID and bytes.
pub(crate) fn build_probe(
    ids: &mut Identifiers,
    key: CallId,
    target: &str,
    flow: &Flow,
) -> Option<(String, Bytes)> {
    let call_id = ids.random_call_id();
    let branch = ids.seal_branch(key, &call_id);
    let from = format!("<sip:{}>;tag={:016x}", flow.advertise, ids.random());

    let request = RequestBuilder::new(Method::Options, target)
        .via(flow.transport(), flow.advertise.as_ref(), branch.as_ref())
        .from(from)
        .to(format!("<{target}>"))
        .call_id(call_id.as_str())
        .cseq(1);
    let bytes = request.build().ok()?;
    Some((call_id, bytes))
}

/// Returns a Retry-After of 5 to 14 s, jittered so that rejected UAs do not retry together (RFC
/// 3261 20.33).
pub(super) fn retry_after(request: &Message) -> String {
    let jitter = branch_hash(request.branch().unwrap_or_default());
    (jitter % 10 + 5).to_string()
}
