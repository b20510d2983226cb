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
    /// Handles a 401 or 407.
    ///
    /// Any UA can name a trunk in its Contact or Record-Route, so that our next request goes to
    /// that trunk and is challenged there. Only a leg that came from the trunk, or was dialled
    /// there, may respond with the trunk's credentials. A BYE can only end a call, and always gets
    /// them.
    pub(crate) fn on_challenge(&mut self, response: &Message) {
        let key = self.key;
        let call = &mut *self.call;
        let apps = &self.cx.apps;
        let peer_table = &self.cx.peers;

        // The name of the peer that the challenged leg came from or was dialled to. Several peers
        // with different logins may share one address, and `source_as` then identifies that address
        // as this peer.
        let leg_peer = call
            .peers
            .iter()
            .chain(&call.ended_peers)
            .find_map(|(leg, name)| {
                let is_challenged_leg = call.sip.leg(*leg)?.dialog().call_id == response.call_id();
                is_challenged_leg.then_some(name.as_str())
            });
        let source_at = |flow: &Flow| peer_table.source_as(leg_peer, flow.remote.ip());

        // The login for the address with which the leg was set up.
        let leg = call
            .sip
            .find(|leg| leg.clients().matches(response))
            .and_then(|id| call.sip.leg(id));
        let setup_login = leg.and_then(|leg| {
            let login = apps.login(source_at(&leg.dialog().flow));
            // If the callee's Contact has a host name, resolving it may have moved the leg's flow
            // away from the address that the INVITE went to (`address_before_lookup`). The flow's
            // login then counts only if that address has the same one.
            let has_same_login =
                |address| apps.login(peer_table.source_as(leg_peer, address)) == login;
            if leg.address_before_lookup().is_none_or(has_same_login) {
                login
            } else {
                None
            }
        });

        // The SIP layer calls this with the flow on which the challenged request was sent. The leg
        // came from the challenger, or was dialled there, if the challenger is the leg's peer or
        // has the login with which the leg was set up.
        let login_for = |flow: &Flow| {
            let source = source_at(flow);
            let is_bye = *response.method() == Method::Bye;
            let is_leg_peer = leg_peer.is_some() && source.peer.or(apps.peer(source)) == leg_peer;
            let login = apps.login(source);
            let has_setup_login = login == setup_login;
            login.filter(|_| is_bye || is_leg_peer || has_setup_login)
        };

        match call.sip.on_challenge(response, &login_for) {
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
