//! REGISTERs: whoever may register somebody shows his password here, before it costs another member
//! anything (NAMES.md N11). What is registered is the name's owner's to know.

use super::Handler;
use super::tagless::Came;
use crate::shard::ground::directory::Consulted;
use crate::shard::ground::names::key_of_user;
use crate::shard::registrar::{ask_to_refresh, label, with_allowance};
use callring_base::ids::CallId;
use callring_base::time::Instant;
use callring_cluster::wire;
use callring_sip::registrar::screen;

impl Handler<'_> {
    /// A REGISTER has come. False: nobody can register here.
    pub(super) fn register(&mut self, came: &Came, now: Instant) -> bool {
        let (request, flow) = (&came.request, &came.flow);
        let registers = self.ground.apps().registers().is_some();
        let Some(users) = self.ground.trust.users.clone().filter(|_| registers) else {
            return false;
        };
        let aor = match screen(request, users.domains()) {
            Ok(aor) => aor,
            Err(refusal) => {
                let fields = refusal.fields.iter();
                let fields = fields.map(|(name, value)| (*name, value.as_str()));
                let fields: Vec<(&str, &str)> = fields.collect();
                self.ground
                    .turn_down(request, flow, refusal.status, "not_registered");
                self.ground.counts.registers.count(label(refusal.status));
                let why = Some(refusal.reason);
                self.ground
                    .answer_bare(request, flow, refusal.status, why, &fields);
                return true;
            }
        };
        let user = aor.trim_start_matches("sip:");
        let key = key_of_user(self.ground.sealer(), user);
        let shard = self.ground.shard_at(key.position);
        if shard != self.ground.shard() {
            let (flow, bytes) = (flow.clone(), came.bytes.clone());
            self.ground.forward(shard, flow, bytes, false);
            return true;
        }
        match self.ground.consult(request, flow) {
            Consulted::Ready => self.judge(came, (key, &aor), now),
            Consulted::Waits => {}
            Consulted::NoAnswer => ask_to_refresh(self.ground, key, (request, flow), now),
        }
        true
    }

    /// It goes to the owner of its name, if its sender may register that.
    fn judge(&mut self, came: &Came, (key, aor): (CallId, &str), now: Instant) {
        let (request, flow) = (&came.request, &came.flow);
        let (shown, user) = self.ground.shown(request, flow);
        if user.is_none() {
            if self.ground.ask_who(request, flow, &shown) {
                self.ground.counts.registers.count("401");
            }
            return;
        }
        let account = self.ground.account(request, flow);
        let may = account.and_then(|account| account.may_be(aor));
        // RFC 3261 10.3 step 4: nobody registers for somebody else.
        if !may.unwrap_or(user.as_deref() == aor.strip_prefix("sip:")) {
            self.ground.counts.registers.count(label(403));
            self.ground.turn_down(request, flow, 403, "not_registered");
            return self.ground.answer_bare(request, flow, 403, None, &[]);
        }
        let bytes = with_allowance(request, account.and_then(|account| account.contacts));
        let flow = flow.clone();
        let message = wire::Message::Sip { flow, bytes };
        self.ground.cluster.bring(key, None, message, now);
    }
}
