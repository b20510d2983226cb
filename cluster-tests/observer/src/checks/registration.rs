//! Checks that a registered phone can be called.

use std::collections::HashMap;
use std::time::Duration;

use callring_sip::Method;

use super::judge::{Failure, Judge};
use crate::call::Call;
use crate::event::Fault;
use crate::exemption::Exemption;
use crate::leg::{Leg, Transaction};
use crate::report::Check;

/// The REGISTERs that endpoints sent, by user and in chronological order.
#[derive(Debug)]
pub(crate) struct Bindings<'a>(HashMap<&'a str, Vec<&'a Transaction>>);

impl<'a> Bindings<'a> {
    pub(crate) fn new(legs: &'a [Leg]) -> Self {
        let mut by_user: HashMap<_, Vec<_>> = HashMap::new();
        for request in legs.iter().flat_map(|leg| &leg.transactions) {
            // A challenge leaves the bindings unchanged.
            let outcome = request.outcome();
            let is_challenged =
                outcome.is_some_and(|(_, response)| matches!(response.status, 401 | 407));
            if let Some(user) = request.to_user.as_deref()
                && request.from_endpoint
                && request.method == Method::Register
                && !is_challenged
            {
                by_user.entry(user).or_default().push(request);
            }
        }

        for requests in by_user.values_mut() {
            requests.sort_by_key(|request| request.request.sent);
        }
        Self(by_user)
    }

    /// The user's last REGISTER before `to`, if it confirmed a binding from `from` to `to`.
    fn covering(&self, user: &str, from: Duration, to: Duration) -> Option<&'a Transaction> {
        let requests = self.0.get(user)?;
        let count = requests.partition_point(|request| request.request.sent <= to);
        let register = requests[count.checked_sub(1)?];

        let (confirmed, response) = register.outcome()?;
        let lifetime = Duration::from_secs(response.expires?.into());
        let covers = confirmed <= from && to < register.request.sent + lifetime;
        (response.is_success() && covers).then_some(register)
    }
}

pub(super) fn check(judge: &mut Judge<'_>, call: &Call<'_>, bindings: &Bindings<'_>) {
    let invite = call.caller().and_then(|caller| caller.invite);
    if let Some(invite) = invite
        && call.callees().next().is_none()
        && let Some((at, status @ (404 | 410 | 480))) = invite.result(judge.now)
        && let Some(user) = &invite.to_user
        && let Some(register) = bindings.covering(user, call.began, at)
    {
        let registered = register.request.sent;
        let responder = |request: &Transaction| {
            request
                .outcome()
                .and_then(|(_, response)| response.times.node)
        };
        let nodes = [register, invite].map(responder);

        let is_on_other_side = judge.faults.affecting(call.began, at).any(|period| {
            let sides = nodes.map(|node| period.side_of(node?));
            // The response leaves through the node that has the virtual IP by then.
            let ingress = invite.request.node.and_then(|node| period.side_of(node));
            let is_apart =
                sides[0] != sides[1] || ingress.is_some_and(|side| Some(side) != sides[0]);
            Some(period.began) <= register.succeeded() && is_apart
        });
        let split = is_on_other_side.then_some(Exemption::BothSidesServed);

        let faults = judge.faults;
        // With three nodes or fewer, each has a copy unless it has restarted.
        let may_lack_copy = faults.affecting(call.began, at).any(|period| {
            let mut others = faults.during(period.began, period.ended.min(at));
            let is_large = matches!(&period.fault, Fault::Split(sides) if sides.concat().len() > 3);
            nodes[1].is_some_and(|node| period.cuts_off(node))
                && call.began <= period.reconnected()
                && (is_large || others.any(|other| matches!(other.fault, Fault::Kill)))
        });
        let out_of_reach = may_lack_copy.then_some(Exemption::RegistrationOutOfReach);

        let failure = Failure {
            check: Check::RegistrationLost,
            at,
            text: format!("the INVITE got {status}, but {user} registered at {registered:.3?}"),
            exemption: split
                .or(out_of_reach)
                .or_else(|| judge.state_lost(registered, at)),
        };
        judge.fail(call, failure);
    }
}
