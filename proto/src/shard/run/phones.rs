//! Legs to registered phones: they are called by the way that they have registered by (SIP.md S6,
//! NAMES.md N15). Who they are the name's owner has said; whether they can be reached is seen from
//! here.

use super::Running;
use crate::shard::registrar::{Why, ask_for_phones, one_way_each, wake};
use callring_app::{Event, Phone, Phones};
use callring_base::time::Instant;
use callring_sip::effect::LegId;
use callring_sip::header::NameAddr;
use callring_sip::leg::{CallError, Dial, Leg};
use callring_sip::registrar::aor_among;

impl Running<'_> {
    /// It is known where somebody's phones are. The legs that go on by another connection since.
    pub(in crate::shard) fn on_phones(&mut self, found: Phones, now: Instant) -> Vec<LegId> {
        let Phones { user, mut phones } = found;
        for phone in &mut phones {
            // Silence is enough: while its member lives and has the address, waking does nothing.
            if phone.is_there && self.ground.is_out_of_reach(&phone.flow, self.key) {
                self.ground.wake_by_others(&phone.flow, Some(self.key));
            }
            phone.is_there &= self.ground.reaches(phone, Some(self.key));
            let from = &self.call.sip.first().dialog().remote_uri;
            phone.wake = wake(self.ground, (&user, phone), Why::Call(self.key, from));
            // Nothing else that is sent by way of its member is answered by that one.
            self.ground.cluster.sound(phone.flow.ingress, self.key, now);
        }
        let returned = self.follow(&phones, now);
        one_way_each(&mut phones);
        let is_user = self.ground.trust.has_user(&user);
        phones.retain(|_| is_user);
        let event = Event::Phones {
            user,
            phones,
            is_user,
        };
        self.tell_first(event, now);
        returned
    }

    /// Legs of phones that have lost their connection, and have registered by another one, go on by
    /// that.
    fn follow(&mut self, phones: &[Phone], now: Instant) -> Vec<LegId> {
        let mut returned = Vec::new();
        let there = |phone: &&Phone| phone.is_there && !phone.came_by(&phone.flow);
        for phone in phones.iter().filter(there) {
            // Others than this phone come from the address of a proxy.
            let own = |leg: &Leg| leg.dialog().flow.is_stream() || leg.is_direct();
            // F4.5: a namesake would say 481 too, so the phone itself has time to come back first.
            let wait = self.ground.apps().waits_for_flows();
            let given_up =
                |leg: &Leg| leg.is_stranded() && !leg.is_dialing() && leg.away_for(now) >= wait;
            let came = |leg: &Leg| {
                let flow = &leg.dialog().flow;
                own(leg) && (phone.came_by(flow) || given_up(leg) && phone.succeeds(flow))
            };
            while let Some(id) = self.call.sip.find(came) {
                let way = self.ground.way_to_phone(&phone.flow, Some(self.key));
                let leg = self.call.sip.leg_mut(id);
                let (Some(way), Some(leg)) = (way, leg) else {
                    break;
                };
                self.ground.counts.repair("register", leg.away_for(now));
                leg.comes_by(&way, now);
                returned.push(id);
            }
        }
        returned
    }

    /// A leg's peer can't be reached: if it is a phone that registers here, we are to hear when it
    /// does so again (FLOWS.md F4.2).
    pub(super) fn ask_for_peer(&mut self, id: LegId, now: Instant) {
        let Some(users) = self.ground.trust.users.clone() else {
            return;
        };
        let shown = self.call.user.as_deref().filter(|(leg, _)| *leg == id);
        let shown = shown.map(|(_, user)| user.clone());
        let user = shown.or_else(|| {
            let peer = &self.call.sip.leg(id)?.dialog().remote_uri;
            let peer = NameAddr::parse(peer).ok()?;
            let aor = aor_among(&peer.uri, users.domains())?;
            Some(aor.trim_start_matches("sip:").to_owned())
        });
        if let Some(user) = user {
            ask_for_phones(self.ground, self.key, &user, now);
        }
    }

    /// Nothing tells of a phone on UDP that it has changed its network, but its silence and its
    /// next REGISTER.
    pub(super) fn ask_for_the_unheard(&mut self, now: Instant) {
        let unheard = self.call.sip.legs().filter(|(_, leg)| leg.is_unheard());
        for id in unheard.map(|(id, _)| id).collect::<Vec<_>>() {
            self.ask_for_peer(id, now);
        }
    }

    /// A leg to a phone, by the way that it has registered by.
    pub(super) fn begin_by(&mut self, id: LegId, dial: &Dial) -> Result<(), CallError> {
        let way = dial.way.as_deref();
        let flow = way.and_then(|way| self.ground.way_to_phone(way, Some(self.key)));
        let flow = flow.ok_or_else(|| CallError::NoAddress(dial.target.clone()))?;
        self.begin_on(id, dial, flow)
    }
}
