//! Executes the requests of relayed calls. The engine puts its own host and one port per side into
//! the SDP. It rejects the host `bad`, and its host for browsers ends in `-web`.

use callring_apps::b2bua::media_relay::{CallSide, RelayOp, RelayRequest, RelayedSdp};
use callring_apps::media_commands::{MediaResponse, StepResult};
use callring_proto::app::TaskRun;
use callring_proto::base::ids::CallId;

use super::{MediaAddress, MediaEngines, host_name};

impl MediaEngines {
    /// Executes a [`RelayRequest`]. Its memo is the number of the engine and that of the relay.
    pub fn relay(&mut self, run: &TaskRun) -> MediaResponse {
        if let Some(response) = self.cached(run) {
            return response;
        }

        let request: RelayRequest = postcard::from_bytes(&run.task.payload).expect("a request");
        let is_new = request.memo.is_empty();
        let is_check = request.op == RelayOp::Attend;
        let memo = if is_new && self.live != 0 {
            vec![self.live, request.number as u8]
        } else {
            request.memo
        };

        let result = match (request.op, &memo[..]) {
            (RelayOp::Free { others }, &[engine, relay]) => {
                let is_shared = others.iter().any(|other| other.first() == Some(&engine));
                match self.sessions.get_mut(&(engine, run.key)) {
                    Some(session) if is_shared => drop(session.relays.remove(&relay)),
                    _ => drop(self.sessions.remove(&(engine, run.key))),
                }
                StepResult::Nothing
            }
            _ if memo.first() != Some(&self.live) => StepResult::Lost,
            (RelayOp::Attend, _) if is_new || self.has(run.key) => StepResult::Nothing,
            (RelayOp::Offer(sdp) | RelayOp::Answer(sdp), &[_, relay]) => {
                self.rewrite(run.key, relay, &sdp)
            }
            _ => StepResult::Lost,
        };

        let response = MediaResponse { memo, result };
        if !is_check {
            self.cache(run, &response);
        }
        response
    }

    fn rewrite(&mut self, call: CallId, relay: u8, sdp: &RelayedSdp) -> StepResult {
        let own = MediaAddress::of(sdp.description.as_bytes());
        if own.host == "bad" {
            return StepResult::Refused(own.host);
        }

        let side = usize::from(sdp.by == CallSide::Callee);
        let host = host_name(self.live) + if sdp.to_browser { "-web" } else { "" };
        let rewritten = sdp
            .description
            .replace(
                &format!("c=IN IP4 {}", own.host),
                &format!("c=IN IP4 {host}"),
            )
            .replace(
                &format!("audio {} ", own.port),
                &format!("audio {relay}{side} "),
            );

        let session = self.sessions.entry((self.live, call)).or_default();
        session.relays.entry(relay).or_default()[side] = own;
        StepResult::Described(rewritten)
    }

    /// Returns the hosts of the caller and the callee of each relay, by engine and then by age.
    #[must_use]
    pub fn relayed_hosts(&self) -> Vec<[&str; 2]> {
        let relays = self
            .sessions
            .values()
            .flat_map(|session| session.relays.values());
        let hosts = relays.map(|sides| sides.each_ref().map(|side| side.host.as_str()));
        hosts.collect()
    }
}
