//! How long the address lives that a phone was given (SIP.md S1.2): it can die with its node, and a
//! call lives on elsewhere.
//!
//! Reads only. Whether and when a phone is told another address, `moves` decides.

use super::Ground;
use crate::shard::Scope;
use callring_base::flow::Flow;
use callring_base::ids::CallId;
use callring_cluster::view::MemberInfo;
use callring_sip::dialog::Dialog;
use callring_sip::leg::Leg;

/// How long an address lives.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::shard) enum Lives {
    /// Nobody has it.
    Over,
    /// Whoever has it drains: it still passes on what comes.
    Leaving,
    /// As long as its node.
    On,
}

impl Lives {
    /// That of a member's addresses.
    pub(in crate::shard) const fn at(info: &MemberInfo) -> Self {
        match (info.state.is_live(), info.meta.draining) {
            (false, _) => Self::Over,
            (true, true) => Self::Leaving,
            (true, false) => Self::On,
        }
    }
}

impl Ground {
    /// How long the address lives that the phone was given.
    pub(in crate::shard) fn lives(&self, key: CallId, dialog: &Dialog) -> Lives {
        self.lives_at(key, |transport, advertise| {
            dialog.names(transport, advertise)
        })
    }

    /// How long the address lives that the phone answers to: that of our INVITE, while that is
    /// open. The phone may have been given another one meanwhile.
    pub(in crate::shard) fn answer_lives(&self, key: CallId, leg: &Leg) -> Lives {
        match leg.answered_at() {
            Some((by, at)) => self.lives_at(key, |transport, advertise| {
                (by.as_str(), at.as_str()) == (transport, advertise)
            }),
            None => self.lives(key, leg.dialog()),
        }
    }

    /// How long an address lives: as long as a member has it.
    fn lives_at(&self, key: CallId, is_it: impl Fn(&str, &str) -> bool) -> Lives {
        let me = self.view.me.node;
        let has = |info: &&MemberInfo| {
            let node = info.id.node;
            let mut urls = info.meta.sip.iter().filter_map(|url| url.split_once("://"));
            (node == me || self.cluster.reachable(node, Some(key)).is_some())
                && urls.any(|(transport, advertise)| is_it(transport, advertise))
        };
        let lives = |info: &MemberInfo| match info.id.node == me {
            true => Lives::On, // its own calls leave it before it does
            false => Lives::at(info),
        };
        let with_it = self.view.live().filter(has).map(lives);
        with_it.max().unwrap_or(Lives::Over)
    }

    /// The way out to the phone, if it is by an address of ours that dies with this node.
    pub(in crate::shard) fn mortal_way(&self, key: CallId, dialog: &Dialog) -> Option<Flow> {
        let flow = self.way_out(&dialog.flow, Some(key))?;
        let scope = self.listener(flow.listener)?.scope;
        (flow.ingress == self.view.me.node && scope == Scope::Node).then_some(flow)
    }

    /// How a leg is heard whose peer was given an address that is dead. A phone answers by the
    /// connection that it has by then, whatever that address was.
    pub(in crate::shard) fn new_way(&self, key: CallId, leg: &Leg) -> Option<Flow> {
        let flow = &leg.dialog().flow;
        if flow.is_stream() && !flow.is_ours() {
            return None;
        }
        let way = self.mortal_way(key, leg.dialog())?;
        (self.answer_lives(key, leg) == Lives::Over).then_some(way)
    }

    /// Whether the phone was given an address of this member's own, and has no connection to
    /// another: a virtual address is that of them all.
    pub(in crate::shard) fn is_at_home(&self, dialog: &Dialog) -> bool {
        let elsewhere = dialog.flow.is_stream() && dialog.flow.ingress != self.view.me.node;
        let mut listeners = self.listeners.iter();
        !elsewhere && listeners.any(|one| dialog.names(one.transport.uri_name(), &one.advertise))
    }
}
