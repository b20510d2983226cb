//! Selects the credentials with which a call responds to a peer's challenge.
//!
//! The credentials belong to a `[[peer]]`, and are chosen by the address that has sent the
//! challenge. A dialog's next hop is under the UA's control, however, so the address alone does not
//! entitle a leg to them.

use callring_base::flow::Flow;
use callring_sip::digest::ChallengeOutcome;
use callring_sip::message::Message;
use callring_sip::method::Method;

use super::CallRunner;

impl CallRunner<'_> {
    /// Handles a 401 or 407. Any UA can name a trunk in its Contact or Record-Route, so only a leg
    /// that came from the trunk, or was dialled there, gets the trunk's credentials. A BYE can only
    /// end a call, and always gets them.
    pub(crate) fn on_challenge(&mut self, response: &Message) {
        let key = self.key;
        let call = &mut *self.call;
        let apps = &self.cx.apps;
        let table = &self.cx.peers;

        // The peer that the challenged leg is, or was, counted for. It selects the account if
        // several peers share an address.
        let peer = call
            .peers
            .iter()
            .chain(&call.ended_peers)
            .find_map(|(leg, peer)| {
                let is_own = call.sip.leg(*leg)?.dialog().call_id == response.call_id();
                is_own.then_some(peer.as_str())
            });
        let source_at = |flow: &Flow| table.source_as(peer, flow.remote.ip());

        // The credentials for the address with which the leg was set up.
        let leg = call
            .sip
            .find(|leg| leg.matches_response(response))
            .and_then(|id| call.sip.leg(id));
        let own_login = leg.and_then(|leg| {
            let login = apps.login(source_at(&leg.dialog().flow));
            // A host name in a callee's Contact moves the leg's flow, possibly to another peer.
            let is_same_peer = |address| apps.login(table.source_as(peer, address)) == login;
            if leg.address_before_lookup().is_none_or(is_same_peer) {
                login
            } else {
                None
            }
        });

        // The SIP layer asks for the credentials for the flow that the request was sent on.
        let login = |flow: &Flow| {
            let source = source_at(flow);
            let is_bye = *response.method() == Method::Bye;
            let is_own_peer = peer.is_some() && source.peer.or(apps.peer(source)) == peer;
            let login = apps.login(source);
            let is_own_login = login == own_login;
            login.filter(|_| is_bye || is_own_peer || is_own_login)
        };

        match call.sip.on_challenge(response, &login) {
            None | Some(ChallengeOutcome::Asked) => {}
            Some(ChallengeOutcome::Refused) => tracing::warn!(
                ?key,
                method = %response.method(),
                "a peer rejected our credentials, so the request failed; check `login` and \
                 `password_file` in its [[peer]]"
            ),
            Some(ChallengeOutcome::Unanswerable) => tracing::warn!(
                ?key,
                method = %response.method(),
                "a peer sent an unsupported challenge, so the request failed; only MD5 and \
                 SHA-2 digest authentication is supported"
            ),
        }
    }
}
