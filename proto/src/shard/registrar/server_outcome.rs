//! Applies the response of one of a PBX's servers to the user's record (NAMES.md N25, N27).
//!
//! On a route with several servers, each REGISTER reaches only one of them. The record's
//! `at_servers` table notes for each endpoint until when it is registered at each server, and which
//! have refused it. [`super::spares`] derives from that table whether a server is ready for the
//! calls.

use callring_sip::header::{HeaderName, NameAddr};
use callring_sip::message::Message;
use callring_sip::registrar::at_servers::{AtServer, EndpointAtServers};
use callring_sip::registrar::{BindingChange, Bindings, RegisterResponse, proxied};
use serde::{Deserialize, Serialize};

/// Returns whether a server may accept a REGISTER soon after it has failed with this status.
pub(crate) const fn is_transient(status: u16) -> bool {
    matches!(status, 408 | 500..600)
}

/// A server's final response to a REGISTER.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum ServerVerdict {
    Accepted {
        seconds: u32,
        /// The IDs of all the user's endpoints at the server, if its response lists them.
        listed: Option<Vec<String>>,
    },
    Refused(u16),
}

/// The outcome of a REGISTER on a route with several servers.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ServerOutcome {
    /// The ID of the endpoint among those of its user. It is the last part of the token in the
    /// Contact that we register at the servers.
    pub(crate) endpoint: String,
    pub(crate) targets: Vec<String>,
    pub(crate) has_spares: bool,
    /// The target that had the request, and whether it is the active server.
    pub(crate) target: String,
    pub(crate) is_active: bool,
    pub(crate) verdict: ServerVerdict,
    /// The expiry that the endpoint gets.
    pub(crate) granted_s: u32,
    /// The lifetime of the endpoint's binding here. If it is `None`, the request cannot shorten the
    /// binding.
    pub(crate) binding_s: Option<u32>,
}

impl ServerOutcome {
    /// Completes a REGISTER that has been applied to `bindings`.
    pub(super) fn apply(
        &self,
        bindings: &mut Bindings,
        request: &Message,
        response: &mut RegisterResponse,
    ) {
        if response.status == 200 {
            let granted_s = self.shorten_expiries(request, response);
            self.update_table(bindings, granted_s);
            response.change = BindingChange::Fresh;
        }
    }

    /// Updates the endpoint's entry in the `at_servers` table.
    fn update_table(&self, bindings: &mut Bindings, granted_s: u32) {
        let endpoints = &mut bindings.at_servers.endpoints;
        let position = endpoints.iter().position(|old| old.id == self.endpoint);
        let before = match position {
            Some(index) if !self.is_active && is_placeholder(&endpoints[index]) => return,
            Some(index) => endpoints.remove(index).servers,
            None if self.is_active => Vec::new(),
            // The endpoint has no entry yet, and this response is a spare's. If only the spare's
            // registration were recorded, the active server would seem to lack the endpoint, and
            // would lose its calls. A placeholder is added instead.
            None => {
                endpoints.push(self.placeholder());
                bindings.at_servers.version += 1;
                return;
            }
        };

        // The server no longer has the user's other endpoints that its response does not list.
        if let ServerVerdict::Accepted {
            listed: Some(listed),
            ..
        } = &self.verdict
        {
            let servers = endpoints
                .iter_mut()
                .filter(|old| !listed.contains(&old.id))
                .flat_map(|old| &mut old.servers);
            for server in servers.filter(|server| server.target == self.target) {
                server.left_ms = 0;
                server.is_awaiting = false;
            }
        }

        let updated = self
            .targets
            .iter()
            .map(|target| self.updated(target, &before));
        let mut servers = Vec::from_iter(updated);
        // The servers that the route prefers to the active one must wait for this endpoint.
        for preferred in servers
            .iter_mut()
            .take_while(|server| server.target != self.target)
        {
            preferred.is_awaiting |= self.is_active;
        }

        endpoints.push(EndpointAtServers {
            id: self.endpoint.clone(),
            has_spares: self.has_spares,
            servers,
            refresh_ms: granted_s.saturating_mul(1_000),
        });
        bindings.at_servers.version += 1;
    }

    /// Returns an entry that has no registration. It only gives the order of the servers, by which
    /// a spare's NOTIFY is recognised.
    fn placeholder(&self) -> EndpointAtServers {
        let unknown = |target: &String| AtServer {
            target: target.clone(),
            ..AtServer::default()
        };
        EndpointAtServers {
            id: self.endpoint.clone(),
            has_spares: self.has_spares,
            servers: self.targets.iter().map(unknown).collect(),
            refresh_ms: 0,
        }
    }

    /// Returns the endpoint's new state at the server `target`, given its states `before`.
    fn updated(&self, target: &str, before: &[AtServer]) -> AtServer {
        let unknown = AtServer {
            target: target.to_owned(),
            ..AtServer::default()
        };
        let old = before.iter().find(|server| server.target == target);

        match self.verdict {
            _ if target != self.target => old.cloned().unwrap_or(unknown),
            ServerVerdict::Accepted { seconds, .. } => AtServer {
                left_ms: seconds.saturating_mul(1_000),
                ..unknown
            },
            ServerVerdict::Refused(status) => AtServer {
                refusal: Some(status),
                ..old.cloned().unwrap_or(unknown)
            },
        }
    }

    /// Makes the endpoint refresh before its binding requires that. Returns the expiry, which the
    /// registrar's own limits may have shortened further.
    fn shorten_expiries(&self, request: &Message, response: &mut RegisterResponse) -> u32 {
        let mut granted_s = self.granted_s;
        let uri = |value: &str| Some(NameAddr::parse(value).ok()?.uri.as_str().to_owned());
        let requested = Vec::from_iter(request.values(HeaderName::Contact).filter_map(uri));

        for (name, value) in &mut response.fields {
            if *name == "Contact"
                && uri(value).is_some_and(|uri| requested.contains(&uri))
                && let Some((contact, seconds)) = value.rsplit_once(";expires=")
                && let Ok(seconds) = seconds.parse::<u32>()
            {
                *value = format!("{contact};expires={}", seconds.min(self.granted_s));
                granted_s = granted_s.min(seconds);
            }
        }
        granted_s
    }
}

/// Returns whether an entry has no registration and expects no refresh, like a new placeholder.
fn is_placeholder(endpoint: &EndpointAtServers) -> bool {
    endpoint.refresh_ms == 0 && endpoint.servers.iter().all(|server| server.left_ms == 0)
}

/// Removes the endpoints that have no binding any longer.
pub(super) fn forget_unbound(bindings: &mut Bindings) {
    let count = bindings.at_servers.endpoints.len();
    if count == 0 {
        return;
    }

    let bound = Vec::from_iter(bindings.current().iter().map(proxied::endpoint_id));
    let table = &mut bindings.at_servers;
    table.endpoints.retain(|entry| bound.contains(&entry.id));
    if table.endpoints.len() < count {
        table.version += 1;
    }
}
