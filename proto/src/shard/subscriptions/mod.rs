//! Keeps a replicated record of each subscription that an endpoint has at a PBX's server, and asks
//! the endpoint to subscribe again when another server must serve it (NAMES.md N26).
//!
//! The subscription's own requests do not need the record: see `transport::DialogRoute`.
//!
//! Subscriptions with the same server and the same alternatives form a [`Group`]. When a group
//! belongs on another server, its subscriptions are ended a few per round, each with a NOTIFY whose
//! reason is `deactivated`. The endpoint then subscribes again, and that request is routed to the
//! right server.

mod record;
mod reports;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use bytes::Bytes;
use callring_app::PeerTable;
use callring_base::flow::Flow;
use callring_base::ids::{CallId, SUBSCRIPTION};
use callring_base::limits::{T1, T1_X64};
use callring_base::peer::DrainMode;
use callring_base::time::{Duration, Instant, millis};
use callring_cluster::named_record::AgedState;
use callring_cluster::wire::{Ending, RelayPayload};
use callring_sip::RequestBuilder;
use callring_sip::header::NameAddr;
use callring_sip::method::Method;
use callring_sip::registrar::aor_of;
use callring_sip::resolve::Target;

use self::record::Subscription;
pub(crate) use self::record::{Alternatives, SubscriptionDialog, SubscriptionMerge};
use self::reports::Report;
pub(crate) use self::reports::{report_accepted, report_end};
use super::common::{Deadlines, earliest};
use super::context::ShardContext;
use crate::io::{SubscriptionSummary, UserSummary};

/// The interval between two rounds, and the subscriptions that each ends. The remaining servers
/// thus get at most 500 new subscriptions per second from one shard.
const ROUND_INTERVAL: Duration = Duration::from_millis(50);
const ENDS_PER_ROUND: usize = 25;
/// How long subscriptions stay on a running server after another has become active. By then all
/// members send the new SUBSCRIBE there.
const MOVE_DELAY: Duration = Duration::from_millis(1_500);
/// How often the final NOTIFY is sent, at intervals that double from T1.
const NOTIFY_ATTEMPTS: u32 = 6;
/// The CSeq of the final NOTIFY. It is above the server's, which is not recorded.
pub(crate) const FINAL_CSEQ: u32 = 2_000_000_000;

/// Returns the record key of the dialog with these tags of the subscriber and the notifier.
pub(crate) fn key_of(cx: &ShardContext, call_id: &str, tags: [Option<&str>; 2]) -> CallId {
    let [subscriber, notifier] = tags.map(Option::unwrap_or_default);
    CallId {
        position: cx
            .ids
            .keyed_hash(&format!("subscription {call_id} {subscriber} {notifier}")),
        nonce: SUBSCRIPTION.into(),
    }
}

pub(crate) fn is_subscription(key: CallId) -> bool {
    key.kind() == Some(SUBSCRIPTION)
}

fn load(cx: &ShardContext, key: CallId, now: Instant) -> Option<Subscription> {
    let (state, age) = cx.cluster.owned(key).state(now)?;
    let state = &*state;
    let age_ms = millis(age);
    Some(Subscription::read(AgedState { state, age_ms }))
}

/// Returns a subscription's entry for a listing.
pub(crate) fn describe(cx: &ShardContext, key: CallId, now: Instant) -> Option<UserSummary> {
    let (record, _) = cx.cluster.records().get(key)?;
    let state = &*record.state;
    let age_ms = cx.cluster.records().state_age_ms(key, now);
    let subscription = Subscription::read(AgedState { state, age_ms });
    let dialog = subscription.live_dialog()?;

    let aor = |value| {
        NameAddr::parse(value)
            .ok()
            .and_then(|address| aor_of(&address.uri))
    };
    let [user, resource] =
        [&dialog.subscriber, &dialog.resource].map(|value| aor(value).unwrap_or_default());
    Some(UserSummary {
        key,
        user: user.trim_start_matches("sip:").to_owned(),
        owner: record.ballot.owner,
        replicas: record.members.to_vec(),
        epoch: record.ballot.epoch,
        version: record.version,
        bindings: Vec::new(),
        subscription: Some(SubscriptionSummary {
            resource,
            event: dialog.event.clone(),
            server: dialog.route.server,
            expires_s: subscription.lasts_ms.div_ceil(1_000),
        }),
    })
}

/// The subscriptions that are at one server, and that have the same alternatives to it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Group {
    server: SocketAddr,
    alternatives: Alternatives,
}

/// Returns the running servers on which the subscriptions of a group belong now: those that their
/// route prefers and, if their own server is down or being emptied, the later ones too.
fn better_servers<'a>(peers: &'a PeerTable, group: &'a Group) -> impl Iterator<Item = &'a String> {
    let Group {
        server,
        alternatives,
    } = group;
    let is_lost = peers.fails_pings(*server) || peers.drain_mode(*server) == DrainMode::Move;
    let fallbacks: &[String] = if is_lost { &alternatives.others } else { &[] };
    alternatives
        .preferred
        .iter()
        .chain(fallbacks)
        .filter(|target| !peers.is_target_down(target))
}

/// Returns whether the subscriptions of a group can move to the better `target` now.
fn may_move(peers: &PeerTable, group: &Group, target: &str) -> bool {
    let server = group.server;

    // The current server keeps the calls while it knows an endpoint that `target` lacks. It is the
    // first of `others`, except in a record that a refresh has created, where `others` lists all
    // servers of the peer.
    let current_server = group.alternatives.others.first();
    let is_substitute = !peers.is_down(server)
        && current_server
            .is_some_and(|current_server| peers.is_substituted(target, current_server));
    // A server that has been silent only briefly is not replaced yet.
    let may_return = peers.keeps_endpoints(server);
    // While our virtual IP moves, all servers miss their pings, and one of them is marked as down
    // first. A target that has missed pings too may thus be no better.
    let is_target_in_doubt = peers.has_target_missed(target);
    !is_substitute && !may_return && !is_target_in_doubt
}

/// Builds the NOTIFY that asks the subscriber to subscribe again at once (RFC 6665 4.1.3), as its
/// server would send it to this member.
fn final_notify(
    cx: &ShardContext,
    key: CallId,
    dialog: &SubscriptionDialog,
) -> Option<(Flow, Bytes)> {
    let route = &dialog.route;
    let transport = route.transport;
    let address = route.server;
    let target = Target { transport, address };
    let name = cx.peers.name_at(target).unwrap_or_default();
    let flow = cx
        .flows(None)
        .flow_to_target(&route.endpoint, target, name)?;

    let value = route.route_value(&cx.ids.sealer, &dialog.call_id, &flow);
    let request = RequestBuilder::new(Method::Notify, dialog.contact.as_str())
        .via(transport, address.to_string(), format!("z9hG4bK{key}"))
        .route(value)
        .routes(dialog.proxies.iter().map(String::as_str))
        .from(dialog.resource.as_str())
        .to(dialog.subscriber.as_str())
        .call_id(dialog.call_id.as_str())
        .cseq(FINAL_CSEQ)
        .contact(format!("<sip:{address}>"))
        .header("Event", dialog.event.as_str())
        .header("Subscription-State", "terminated;reason=deactivated");
    Some((flow, request.build().ok()?))
}

/// The subscriptions whose records this shard owns, as derived from the records.
#[derive(Debug, Default)]
pub(crate) struct Subscriptions {
    /// When each subscription expires.
    expiries: Deadlines<CallId>,
    /// The subscriptions that are not being ended, by their servers.
    groups: BTreeMap<Group, BTreeSet<CallId>>,
    /// The subscriptions that are being ended, each with the number of final NOTIFYs sent so far.
    notifies_sent: BTreeMap<CallId, u32>,
    /// When the final NOTIFY of each subscription in `notifies_sent` is next sent.
    retries: Deadlines<CallId>,
    /// When the groups are next checked for a better server.
    next_round: Option<Instant>,
    /// Since when each group has been able to move.
    movable_since: BTreeMap<Group, Instant>,
}

impl Subscriptions {
    pub(crate) fn len(&self) -> usize {
        self.expiries.times().len()
    }

    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        earliest([self.expiries.next(), self.retries.next(), self.next_round])
    }

    /// Checks the servers soon, because the state of the peers has changed.
    pub(crate) fn wake(&mut self, now: Instant) {
        if !self.groups.is_empty() {
            self.next_round.get_or_insert(now + ROUND_INTERVAL);
        }
    }

    /// Removes a subscription that has ended, or whose record has left this shard.
    pub(crate) fn forget(&mut self, key: CallId) {
        self.expiries.set(key, None);
        self.retries.set(key, None);
        self.notifies_sent.remove(&key);
        self.groups.retain(|_, keys| {
            let was_last = keys.remove(&key) && keys.is_empty();
            !was_last
        });
    }

    /// Indexes a record that this shard has got or changed.
    pub(crate) fn on_changed(&mut self, cx: &ShardContext, key: CallId, now: Instant) {
        let subscription = load(cx, key, now).unwrap_or_default();
        let Some(dialog) = subscription.live_dialog() else {
            return self.forget(key);
        };

        let time_to_expiry = Duration::from_millis(subscription.lasts_ms.into());
        self.expiries.set(key, Some(now + time_to_expiry));
        if self.notifies_sent.contains_key(&key) {
            return;
        }

        // The member with the endpoint's connection also had the one to the server. If it has
        // failed, a server that relies on that connection cannot send its NOTIFYs any longer.
        let route = &dialog.route;
        let has_lost_server_connection = route.transport.is_stream()
            && cx.node.is_connection_lost(&route.endpoint)
            && cx.flows(key).keeps_transport_to(route.server);
        if has_lost_server_connection {
            self.notifies_sent.insert(key, 0);
            self.retries.set(key, Some(now + T1));
        } else {
            let group = Group {
                server: route.server,
                alternatives: dialog.alternatives.clone(),
            };
            self.groups.entry(group).or_default().insert(key);
            self.wake(now);
        }
    }

    /// Finds the subscriptions that a server has lost with the connection of a failed member.
    pub(crate) fn on_view(&mut self, cx: &ShardContext, now: Instant) {
        let groups = self
            .groups
            .iter()
            .filter(|(group, _)| cx.flows(None).keeps_transport_to(group.server));
        for key in Vec::from_iter(groups.flat_map(|(_, keys)| keys).copied()) {
            self.on_changed(cx, key, now);
        }
    }

    /// Handles a report for a record that this shard owns.
    pub(crate) fn on_report(
        &mut self,
        cx: &mut ShardContext,
        key: CallId,
        body: &[u8],
        now: Instant,
    ) {
        let body = body.strip_prefix(RelayPayload::CREATE).unwrap_or(body);
        if let Ok(report) = postcard::from_bytes(body) {
            self.apply(cx, key, report, now);
        }
    }

    /// Writes a report to the record, unless the record already has a later state.
    fn apply(&mut self, cx: &mut ShardContext, key: CallId, report: Report, now: Instant) {
        let Some(old) = load(cx, key, now) else {
            return self.forget(key);
        };

        let mut new = Subscription::default();
        match report {
            Report::Ended => new.has_ended = true,
            Report::Accepted(..)
                if old.dialog.is_none() && cx.admission_state.is_out_of_memory() =>
            {
                return cx.stats.rejected.count("memory");
            }
            Report::Accepted(mut dialog, cseq, seconds) => {
                // Only the first SUBSCRIBE has the Record-Route values and passes the configured
                // route, so a refresh keeps what that one has recorded.
                if let Some(first) = &old.dialog {
                    dialog.proxies.clone_from(&first.proxies);
                    dialog.alternatives.clone_from(&first.alternatives);
                }
                new.cseq = cseq;
                new.lasts_ms = seconds.saturating_mul(1_000);
                new.dialog = Some(*dialog);
            }
        }

        // `lasts_ms` is the time until the subscription expires, and `kept_ms` the time for which
        // its record is kept.
        new.kept_ms = new.lasts_ms.max(millis(T1_X64));
        if new.precedence() > old.precedence() {
            cx.cluster
                .owned_mut(key)
                .replicate(old.join(new).write(), Ending::No, now);
            self.on_changed(cx, key, now);
        }
    }

    /// Starts to end some of the subscriptions that belong on another server.
    fn run_round(&mut self, cx: &ShardContext, now: Instant) {
        let mut due = Vec::new();
        let mut is_pending = false;
        let before = std::mem::take(&mut self.movable_since);
        for (group, keys) in &mut self.groups {
            is_pending |= better_servers(&cx.peers, group).next().is_some();
            let is_movable =
                better_servers(&cx.peers, group).any(|target| may_move(&cx.peers, group, target));
            if !is_movable {
                continue;
            }

            let since = before.get(group).copied().unwrap_or(now);
            self.movable_since.insert(group.clone(), since);
            if cx.peers.fails_pings(group.server) || now.since(since) >= MOVE_DELAY {
                while due.len() < ENDS_PER_ROUND
                    && let Some(key) = keys.pop_first()
                {
                    due.push(key);
                }
            }
        }
        self.groups.retain(|_, keys| !keys.is_empty());

        self.next_round = is_pending.then(|| now + ROUND_INTERVAL);
        for key in due {
            self.notifies_sent.insert(key, 0);
            self.retries.set(key, Some(now));
        }
    }

    /// Returns the NOTIFYs that are due, to be proxied as if they had arrived. The response to one
    /// ends its record.
    pub(crate) fn on_timeout(&mut self, cx: &mut ShardContext, now: Instant) -> Vec<(Flow, Bytes)> {
        reports::repeat_if_in_doubt(cx, now);
        while let Some(key) = self.expiries.pop(now) {
            self.forget(key);
        }
        if self.next_round.is_some_and(|at| at <= now) {
            self.run_round(cx, now);
        }

        let mut requests = Vec::new();
        while let Some(key) = self.retries.pop(now) {
            let dialog = load(cx, key, now).and_then(|subscription| subscription.dialog);
            let sent = self
                .notifies_sent
                .get(&key)
                .copied()
                .unwrap_or(NOTIFY_ATTEMPTS);
            let Some(dialog) = dialog.filter(|_| sent < NOTIFY_ATTEMPTS) else {
                // The endpoint has responded to none of the NOTIFYs, or the dialog is unknown.
                self.apply(cx, key, Report::Ended, now);
                self.forget(key);
                continue;
            };

            // A member that is cut off may lack the server's responses, or have lost the record.
            if !cx.cluster.connectivity_mut().may_act(key, now) {
                self.forget(key);
                self.on_changed(cx, key, now);
                self.next_round = Some(now + T1);
                continue;
            }

            requests.extend(final_notify(cx, key, &dialog));
            self.notifies_sent.insert(key, sent + 1);
            self.retries.set(key, Some(now + T1 * (1 << sent)));
        }
        requests
    }
}
