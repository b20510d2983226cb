//! DNS resolution of a remote target or route, and in-dialog failover between its servers (RFC 3261
//! 12.2.1.1, RFC 3263).
//!
//! If the 2xx names a new host in Contact or Record-Route, the ACK waits for the lookup while the
//! callee retransmits. The shard performs the lookup. This state is not replicated: a cluster
//! member that takes the call over meanwhile uses the INVITE's flow.

use callring_base::flow::{Flow, FlowId};

use crate::dialog::{Dialog, dialog_target, next_hop_uri};
use crate::resolve::Target;
use crate::uri::Uri;

/// The state of the DNS lookup for a dialog's next hop.
#[derive(Clone, Debug, Default)]
pub(super) enum TargetLookup {
    /// No lookup is needed.
    #[default]
    Idle,
    /// A lookup is needed, and the shard has not started it yet.
    Wanted,
    /// The shard has started the lookup.
    Resolving,
    /// The dialog has switched to the resolved flow. Holds the INVITE's flow as a fallback.
    Switched(Box<Flow>),
}

impl TargetLookup {
    /// Requests a lookup if the next hop is a different host name from the one `dialled`.
    pub(super) fn request_if_new_host(&mut self, dialog: &Dialog, dialled: &str) {
        let is_other_host = |name: &str| !name.eq_ignore_ascii_case(dialled);
        if is_hostname_hop(dialog, &hop_uri(dialog), is_other_host) {
            *self = Self::Wanted;
        }
    }

    /// The next-hop URI, if its lookup has yet to start.
    pub(super) fn uri_to_resolve(&self, dialog: &Dialog) -> Option<String> {
        matches!(self, Self::Wanted).then(|| hop_uri(dialog))
    }

    pub(super) fn start(&mut self) {
        *self = Self::Resolving;
    }

    /// The INVITE's flow, if the resolved one has replaced it.
    pub(super) fn previous_flow(&self) -> Option<&Flow> {
        match self {
            Self::Switched(previous) => Some(previous),
            Self::Idle | Self::Wanted | Self::Resolving => None,
        }
    }

    /// The dialog's flow, if the lookup has set it.
    pub(super) fn resolved_flow<'a>(&self, dialog: &'a Dialog) -> Option<&'a Flow> {
        matches!(self, Self::Switched(_)).then_some(&dialog.flow)
    }

    /// Whether the ACK is waiting for the lookup.
    pub(super) fn is_pending(&self) -> bool {
        matches!(self, Self::Wanted | Self::Resolving)
    }

    /// Completes the lookup. `None` keeps the dialog's flow.
    pub(super) fn complete(&mut self, dialog: &mut Dialog, flow: Option<Flow>) {
        *self = match flow {
            Some(flow) => Self::Switched(Box::new(std::mem::replace(&mut dialog.flow, flow))),
            None => Self::Idle,
        };
    }

    /// Handles a failed connection to the next hop. If the lookup had chosen that connection, the
    /// dialog reverts to the INVITE's flow. If the connection led to the peer's Contact, the dialog
    /// ignores that Contact from now on and keeps its flow, as for a NAT. Returns whether either
    /// applied.
    pub(super) fn fall_back(&mut self, dialog: &mut Dialog, lost: FlowId) -> bool {
        let is_current = dialog.flow.id() == Some(lost);
        if is_current && let Self::Switched(previous) = self {
            std::mem::swap(&mut dialog.flow, previous);
            *self = Self::Idle;
            return true;
        }

        // The failed connection was not the dialog's flow, so it led to the peer's Contact.
        let unreachable = !is_current && dialog.route_set.is_empty();
        if unreachable {
            dialog.keep_flow();
        }
        unreachable
    }
}

/// The URI of the dialog's next hop.
fn hop_uri(dialog: &Dialog) -> String {
    next_hop_uri(&dialog.remote_target, &dialog.route_set)
}

/// The URI of the dialog's next hop, if requests go there and its host is a name.
pub(super) fn hostname_hop(dialog: &Dialog) -> Option<String> {
    let hop = hop_uri(dialog);
    is_hostname_hop(dialog, &hop, |_| true).then_some(hop)
}

/// Whether requests go to `hop`, and its host is a name that satisfies `predicate`.
fn is_hostname_hop(dialog: &Dialog, hop: &str, predicate: impl Fn(&str) -> bool) -> bool {
    let named =
        |uri: Uri<'_>| uri.is_sip() && uri.host.ip().is_none() && predicate(uri.host.as_str());
    !dialog.is_behind_nat() && Uri::parse(hop).is_ok_and(named)
}

/// The target for in-dialog requests, if it needs a different transport from the dialog's flow.
pub(super) fn target_on_other_transport(dialog: &Dialog) -> Option<Target> {
    let target = dialog_target(dialog);
    (target.transport != dialog.flow.transport()).then_some(target)
}
