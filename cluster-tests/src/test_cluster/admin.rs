//! Typed requests to the admin API of one node.

use std::collections::BTreeMap;
use std::sync::Arc;

use callring::admin::Client;
use callring::admin::api::{
    Call, CallResponse, CallsResponse, DutiesResponse, Duty, Member, MembersResponse, Peer,
    PeersResponse, Registration, RegistrationsResponse, State, Status, StatusResponse,
};
use serde::de::DeserializeOwned;

use super::host::Host;

/// The admin API of one node. If a query fails, it returns `None` or an empty list, so that a test
/// can poll it.
#[derive(Debug)]
pub struct Admin {
    pub(super) client: Client,
    /// The node's host, if it has one of its own.
    pub(super) host: Option<Arc<Host>>,
}

impl Admin {
    fn request<T: Send>(&self, request: impl FnOnce(&Client) -> T + Send) -> T {
        match &self.host {
            Some(host) => host.enter(|| request(&self.client)),
            None => request(&self.client),
        }
    }

    /// Sends a GET request.
    #[must_use]
    pub fn get<T: DeserializeOwned + Send>(&self, path: &str) -> Option<T> {
        self.request(|client| client.get(path)).ok()
    }

    /// Sends a POST request, which must succeed.
    pub fn post<T: DeserializeOwned + Send>(&self, path: &str, json: &'static str) -> T {
        let response = self.request(|client| client.post(path, json.into()));
        response.unwrap_or_else(|error| panic!("POST {path}: {error}"))
    }

    /// Returns the text of `/metrics`.
    #[must_use]
    pub fn metrics(&self) -> Option<String> {
        self.request(|client| client.text("/metrics")).ok()
    }

    /// Returns whether `/readyz` succeeds.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        self.request(|client| client.text("/readyz")).is_ok()
    }

    /// `callring status`.
    #[must_use]
    pub fn status(&self) -> Option<Status> {
        Some(self.get::<StatusResponse>("/v1/status")?.status)
    }

    /// `callring members`.
    #[must_use]
    pub fn members(&self) -> Option<MembersResponse> {
        self.get("/v1/members")
    }

    /// Returns each live member's number of owned calls, or nothing if a member is unreachable.
    #[must_use]
    pub fn calls_owned(&self) -> BTreeMap<String, u64> {
        let complete = self.members().filter(|list| list.unreachable.is_empty());
        let members = complete.into_iter().flat_map(|list| list.members);
        let alive = members.filter(|member| member.state == State::Alive);
        let count =
            |member: Member| Some((member.name, member.calls_replica.and(member.calls_owned)?));
        alive.filter_map(count).collect()
    }

    /// `callring calls`, with the notes on whether the list is complete.
    #[must_use]
    pub fn call_list(&self) -> Option<CallsResponse> {
        self.get("/v1/calls?limit=10000")
    }

    /// `callring calls`.
    #[must_use]
    pub fn calls(&self) -> Vec<Call> {
        self.call_list().map_or_else(Vec::new, |list| list.calls)
    }

    /// `callring call KEY`.
    #[must_use]
    pub fn call(&self, key: &str) -> Option<CallResponse> {
        self.get(&format!("/v1/calls/{key}"))
    }

    /// `callring registrations`.
    #[must_use]
    pub fn registrations(&self) -> Vec<Registration> {
        let list: Option<RegistrationsResponse> = self.get("/v1/registrations");
        list.map_or_else(Vec::new, |list| list.registrations)
    }

    /// `callring duties`, which lists the cluster singletons.
    #[must_use]
    pub fn duties(&self) -> Vec<Duty> {
        let list: Option<DutiesResponse> = self.get("/v1/duties");
        list.map_or_else(Vec::new, |list| list.duties)
    }

    /// Returns one entry of `callring peers`.
    #[must_use]
    pub fn peer(&self, name: &str) -> Option<Peer> {
        let list: PeersResponse = self.get("/v1/peers")?;
        list.peers.into_iter().find(|peer| peer.name == name)
    }

    /// Hangs up the call with this key.
    pub fn hang_up(&self, key: &str) {
        self.post_to_call(key, "hangup", "{}");
    }

    /// Sends an application signal to the call with this key.
    pub fn signal(&self, key: &str, json: &'static str) {
        self.post_to_call(key, "signal", json);
    }

    fn post_to_call(&self, key: &str, action: &str, json: &'static str) {
        let path = format!("/v1/calls/{key}/{action}");
        let response: BTreeMap<String, String> = self.post(&path, json);
        assert_eq!(response["key"], key);
    }
}
