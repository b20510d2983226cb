//! Notices final responses among the messages that this member sends for a call's remote owner.
//!
//! A member that relays a request to a call's owner keeps it, and sends it to the next owner if the
//! first stops responding (SIP.md S3.6). The response leaves through the same member, which is how
//! it learns that the request has been served.

use bytes::Bytes;
use callring_base::ids::CallId;
use callring_cluster::wire;
use callring_sip::htdigest::Users;
use callring_sip::locator::Sealer;
use callring_sip::message::Message;
use callring_sip::method::Method;
use callring_sip::transaction::key::{Rfc2543Fields, TransactionKey};

use crate::shard::common::{GatedCluster, Identifiers, key_of_registration};

/// If this is a final response to a request that we relayed, stops resubmitting that request. A
/// successor would treat it as new.
pub(crate) fn note_final_response(
    cluster: &mut GatedCluster,
    ids: &Identifiers,
    users: Option<&Users>,
    bytes: &Bytes,
) {
    let Ok(response) = Message::parse(bytes.clone()) else {
        return;
    };
    if response.status().is_none_or(|status| status < 200) {
        return;
    }

    if response.cseq().method.may_begin() {
        let hash = ids.transaction_hash(&transaction_of(&response));
        cluster.setup_mut().drop_kept_request(hash);
    }

    let Some(key) = record_key_of(&ids.sealer, users, &response) else {
        return;
    };
    cluster.routing().drop_answered(key, |routed| match routed {
        wire::RelayPayload::Sip { bytes, .. } => {
            Message::parse(bytes.clone()).is_ok_and(|request| {
                request.is_request()
                    && request.branch() == response.branch()
                    && request.cseq() == response.cseq()
            })
        }
        wire::RelayPayload::Signal { .. } => false,
    });
}

/// Returns the call or registration record that a response belongs to.
fn record_key_of(sealer: &Sealer, users: Option<&Users>, response: &Message) -> Option<CallId> {
    if response.cseq().method == Method::Register {
        return key_of_registration(sealer, users, response);
    }

    let tag = response.to_tag().unwrap_or_default();
    let locator = sealer.open_tag(response.call_id().as_bytes(), tag);
    locator.map(|locator| locator.call)
}

/// Derives the INVITE or SUBSCRIBE transaction key from a response's top Via. For RFC 2543 clients
/// the response lacks some fields, so their entries expire by age.
fn transaction_of(response: &Message) -> TransactionKey {
    let via = response.top_via().ok();
    let host = via.as_ref().map_or("", |via| via.host.as_str());
    let port = via.as_ref().and_then(|via| via.port);
    let method = response.cseq().method;

    TransactionKey::server(response.branch(), host, port, &method, || Rfc2543Fields {
        request_uri: "".into(),
        to_tag: "".into(),
        from_tag: "".into(),
        call_id: response.call_id().into(),
        cseq: 0,
        top_via: "".into(),
    })
}
