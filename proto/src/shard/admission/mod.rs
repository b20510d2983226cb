//! Per-source admission control and load shedding (docs/security.md).
//!
//! The first defence against overload is the [`Pace`] of new requests. The rest of this module
//! applies when the shard cannot even read its input.
//!
//! Every message is charged to its source address in work units ([`heavy_hitters`]), and
//! [`shedding`] sets a threshold on the work per source and tick. A source above it first loses its
//! new calls, which get 503. Next its other out-of-dialog requests are dropped unparsed, and last
//! its in-dialog messages. A source that keeps flooding despite rejections is banned in the whole
//! cluster.
//!
//! The checks run in this order: [`AdmissionControl::admit_unparsed`] before any message is parsed,
//! then [`AdmissionControl::check_load`] and [`AdmissionControl::check_capacity`] for a new call.
//! The checks for a new call return a label from [`reasons`].

mod bans;
mod failed_logins;
mod heavy_hitters;
mod login_table;
mod logins;
mod pace;
mod reasons;
mod registered_endpoints;
mod rejections;
mod shedding;
mod unverified;

use bytes::Bytes;
use callring_app::{Apps, PeerTable};
use callring_base::flow::Flow;
use callring_base::ids::MemberId;
use callring_base::map::KeyedState;
use callring_base::quota::{Ban, BanStatus, Net, Quotas};
use callring_base::time::{Duration, Instant};
use callring_cluster::wire::{Address, Bans, Frame};
use callring_sip::locator::Sealer;
use callring_sip::message::Message;

use self::bans::BanList;
use self::heavy_hitters::{Load, SourceClass, SourceEntry, SourceTable, TICKS_PER_SECOND};
use self::login_table::LoginTable;
pub use self::pace::Pace;
use self::rejections::ReportBudget;
use self::shedding::LoadShedder;
use super::common::{LocalNode, Outbox, ShardStats};
use crate::io::{Input, Output, SourceSummary, SourcesSummary};

/// The work units of a request. An ACK, a BYE or a response costs one, and each kilobyte one more.
const WORK_REQUEST: u32 = 4;
/// The further work of a request that starts a call.
const WORK_CALL: u32 = 6;
/// The further work of a request that causes a lookup at other members.
const WORK_LOOKUP: u32 = 4;
/// The work per tick below which no message of an unknown source is dropped unparsed: 320 requests
/// a second.
const DROP_THRESHOLD_MIN: u32 = 64;
/// The work per tick above which a source is heavy, whatever the threshold.
const HEAVY_WORK_PER_TICK: u32 = 128;
/// In-dialog messages above this size count against memory, because responses echo them and are
/// kept for 64*T1.
const LARGE_MESSAGE_BYTES: usize = 2_048;
/// The minimum budget per source for such messages, so that established calls continue when memory
/// is exhausted.
const LARGE_MESSAGE_BUDGET_MIN: u64 = 1 << 20;
/// Consecutive seconds of flooding after which a source is banned.
const FLOODING_SECONDS_MAX: u8 = 3;
/// For how long the status reports an overload after a message was shed.
const OVERLOAD_REPORT_TIME: Duration = Duration::from_secs(5);
/// The estimated memory of a hibernated call.
const HIBERNATED_CALL_BYTES: u64 = 2_048;
/// The estimated memory of a new call, in addition to `INVITE_COPIES` times its INVITE.
const NEW_CALL_BYTES: u64 = 4_096;
const INVITE_COPIES: u64 = 4;

/// The classes of traffic that are throttled separately.
#[derive(Clone, Copy)]
enum TrafficClass {
    Calls,
    OutOfDialog,
    InDialog,
}

/// The numbers of live calls that are compared with the limits.
#[derive(Clone, Copy)]
pub(crate) struct CallLoad {
    /// The calls of one source.
    pub(crate) of_source: u32,
    pub(crate) total: u32,
    /// Whether both numbers cover the whole node. Otherwise they cover this shard.
    pub(crate) is_node_wide: bool,
}

/// One shard's admission state: per-source load, shedding threshold, bans and free memory.
#[derive(Debug)]
pub(crate) struct Admission {
    table: SourceTable,
    shedder: LoadShedder,
    bans: BanList,
    logins: LoginTable,
    /// The time of the latest input or timeout, for the checks of credentials.
    pub(crate) now: Instant,
    reports: ReportBudget,
    /// The memory that the node has left for new calls: see [`crate::io::Input::FreeMemory`].
    pub(crate) free_bytes: u64,
    pub(crate) pace: Pace,
    /// Whether inputs are unread for too long: see [`crate::shard::Shard::set_behind`].
    pub(crate) is_behind: bool,
    /// When a message was last rejected or dropped for overload.
    last_shed_at: Option<Instant>,
}

impl Admission {
    pub(crate) fn new(hasher: KeyedState) -> Self {
        Self {
            table: SourceTable::new(hasher),
            shedder: LoadShedder::default(),
            bans: BanList::default(),
            logins: LoginTable::default(),
            now: Instant::START,
            reports: ReportBudget::default(),
            free_bytes: u64::MAX,
            pace: Pace::default(),
            is_behind: false,
            last_shed_at: None,
        }
    }

    /// Advances the shedder and the report budget to `now`, and returns the current tick.
    fn tick(&mut self, now: Instant) -> u64 {
        let tick = now.as_nanos() / (1_000_000_000 / TICKS_PER_SECOND);
        self.shedder.advance(tick);
        self.reports.advance(tick / TICKS_PER_SECOND);
        tick
    }

    pub(crate) fn set_overloaded(&mut self, overloaded: bool, now: Instant) {
        self.tick(now);
        self.shedder.set_overloaded(overloaded);
    }

    /// Returns whether overload or lack of memory prevents originating a call.
    pub(crate) fn is_exhausted(&self) -> bool {
        self.shedder.rejects_non_peers() || self.free_bytes == 0
    }

    /// Returns whether less than 1 MiB is left for new calls.
    pub(crate) const fn is_out_of_memory(&self) -> bool {
        self.free_bytes < 1 << 20
    }

    pub(crate) const fn is_shedding(&self) -> bool {
        self.shedder.is_throttling()
    }

    /// Returns whether a message was shed recently.
    pub(crate) fn has_shed(&self, now: Instant) -> bool {
        self.last_shed_at
            .is_some_and(|at| now.since(at) < OVERLOAD_REPORT_TIME)
    }

    /// Returns whether a phone has registered from this address and port recently.
    pub(crate) fn has_registered(&self, flow: &Flow, now: Instant) -> bool {
        let source = Net::source(flow.remote.ip());
        self.logins
            .registered
            .has_port(source, flow.remote.port(), now)
    }

    /// Counts a rejection that the source caused. `label` names its kind.
    pub(crate) fn count_rejection(&mut self, flow: &Flow, label: &str) {
        if let Some(entry) = self.table.find(Net::source(flow.remote.ip())) {
            entry.count_rejection(label);
        }
    }

    pub(crate) fn is_banned(&mut self, flow: &Flow, now: Instant) -> bool {
        self.bans.lookup(flow.remote.ip(), now).is_some()
    }

    /// Charges the source for a message that has made this member query other members for its call.
    pub(crate) fn charge_lookup(&mut self, flow: &Flow) {
        if let Some(entry) = self.table.find(Net::source(flow.remote.ip())) {
            entry.load.add(WORK_LOOKUP);
            entry.in_dialog.add(WORK_LOOKUP);
        }
    }

    /// Returns whether the source sends enough to fill a queue by itself.
    pub(crate) fn is_heavy(&mut self, flow: &Flow) -> bool {
        let entry = self.table.find(Net::source(flow.remote.ip()));
        entry
            .is_some_and(|entry| entry.load.per_tick() / entry.class.weight() > HEAVY_WORK_PER_TICK)
    }

    /// Lists the heaviest sources, each with its number of `calls`, and the bans.
    pub(crate) fn list(
        &mut self,
        max: usize,
        calls: impl Fn(Net) -> u32,
        now: Instant,
    ) -> SourcesSummary {
        let tick = self.tick(now);
        let mut all = self.table.all(tick);
        all.sort_by_cached_key(|entry| {
            std::cmp::Reverse((entry.last.messages, calls(entry.net), entry.messages))
        });

        let sources = all.into_iter().take(max).map(|entry| SourceSummary {
            source: entry.net,
            peer: match &entry.class {
                SourceClass::Peer(name) => Some(name.to_string()),
                SourceClass::Unknown | SourceClass::Loopback => None,
            },
            rate: entry.last.messages,
            refused_rate: entry.last.rejected,
            messages: entry.messages,
            refused: entry.rejected,
            calls: calls(entry.net),
        });

        let bans = self
            .bans
            .all(now)
            .into_iter()
            .filter(|ban| ban.status != BanStatus::Lifted);
        SourcesSummary {
            sources: sources.collect(),
            bans: bans.take(max).collect(),
        }
    }
}

fn classify(apps: &Apps, peers: &PeerTable, flow: &Flow) -> SourceClass {
    match apps.peer(peers.source_of(flow)) {
        _ if callring_app::internal_dialog::is_internal(flow) => SourceClass::Loopback,
        Some(name) => SourceClass::Peer(name.into()),
        None if flow.remote.ip().to_canonical().is_loopback() => SourceClass::Loopback,
        None => SourceClass::Unknown,
    }
}

/// Charges a message to its source. Returns its traffic class and the load that applies to it.
fn charge(entry: &mut SourceEntry, bytes: &[u8], in_dialog: bool) -> (TrafficClass, Load) {
    let is_light = matches!(bytes.first_chunk(), Some(b"SIP/" | b"ACK " | b"BYE "));
    let kilobytes = u32::try_from(bytes.len() >> 10).unwrap_or(64);
    let work = kilobytes + if is_light { 1 } else { WORK_REQUEST };

    entry.messages += 1;
    entry.current.messages = entry.current.messages.saturating_add(1);
    entry.load.add(work);

    if in_dialog {
        entry.in_dialog.add(work);
        (TrafficClass::InDialog, entry.in_dialog)
    } else {
        entry.current.out_of_dialog = entry.current.out_of_dialog.saturating_add(1);
        (TrafficClass::OutOfDialog, entry.load)
    }
}

/// Returns whether the source's memory budget allows an in-dialog message, and charges it if so.
fn try_charge_memory(entry: &mut SourceEntry, length: usize, free_bytes: u64) -> bool {
    if length <= LARGE_MESSAGE_BYTES || entry.class.is_peer() {
        return true;
    }

    let fits = entry.bytes < free_bytes.max(LARGE_MESSAGE_BUDGET_MIN);
    if fits {
        entry.bytes += INVITE_COPIES * length as u64;
    }
    fits
}

/// Guesses without parsing whether a message belongs to a dialog or transaction. A source that
/// fakes this is only throttled a little later.
fn looks_in_dialog(bytes: &[u8]) -> bool {
    match bytes.first_chunk() {
        Some(b"SIP/" | b"ACK " | b"BYE " | b"CANC" | b"PRAC" | b"UPDA" | b"INFO") => true,
        Some(b"REGI") | None => false,
        Some(_) => {
            // Any other request is in a dialog if its To header field has a tag.
            let head = bytes.get(..2_048).unwrap_or(bytes);
            let to_line = memchr::memchr_iter(b'\n', head)
                .filter_map(|at| head.get(at + 1..))
                .find(|line| {
                    matches!(
                        line,
                        [b'T' | b't', b'o' | b'O', b':' | b' ', ..] | [b'T' | b't', b':', ..]
                    )
                });
            let to_line = to_line.and_then(|rest| rest.get(..memchr::memchr(b'\n', rest)?));
            to_line.is_some_and(|to_line| to_line.windows(4).any(|part| part == b"tag="))
        }
    }
}

/// Borrows the shard state that is needed to admit, reject and ban sources.
pub(crate) struct AdmissionControl<'a> {
    pub(crate) admission_state: &'a mut Admission,
    pub(crate) apps: &'a Apps,
    pub(crate) peers: &'a PeerTable,
    pub(crate) node: &'a LocalNode,
    pub(crate) sealer: &'a Sealer,
    /// Whether trace events are enabled.
    pub(crate) is_tracing: bool,
    pub(crate) stats: &'a mut ShardStats,
    pub(crate) outbox: &'a mut Outbox,
}

impl AdmissionControl<'_> {
    /// Charges an unparsed message to its source. Returns false if it must be dropped.
    /// `is_proven` returns whether a call or a registration was accepted on the flow's connection.
    pub(crate) fn admit_unparsed(
        &mut self,
        flow: &Flow,
        bytes: &[u8],
        is_proven: impl FnOnce() -> bool,
        now: Instant,
    ) -> bool {
        // Without quotas, no source is limited individually.
        if self.apps.configured_quotas().is_none() {
            return true;
        }

        let address = flow.remote.ip();
        let tick = self.admission_state.tick(now);
        let free_bytes = self.admission_state.free_bytes / u64::from(self.node.shards);
        let shedder = &mut self.admission_state.shedder;
        let net = Net::source(address);
        let current_class = || classify(self.apps, self.peers, flow);
        let entry = self
            .admission_state
            .table
            .find_or_insert(net, tick, current_class);
        let in_dialog = looks_in_dialog(bytes);
        let (class, load) = charge(entry, bytes, in_dialog);

        let registered = &self.admission_state.logins.registered;
        let is_banned = match self.admission_state.bans.lookup(address, now) {
            // A spoofer, or another device behind the same NAT, may have caused the ban.
            Some(BanStatus::Flood) if registered.has_port(net, flow.remote.port(), now) => false,
            // A spoofer may have got a peer's address banned. Its certificate still identifies the
            // peer.
            Some(BanStatus::Flood) if flow.is_stream() => !current_class().is_peer(),
            Some(BanStatus::Flood) => !entry.class.is_peer(),
            kind => kind.is_some(),
        };

        let weight = entry.class.weight();
        // The threshold for dropping a message is twice that for rejecting a call, so that a source
        // loses its new calls first.
        let threshold = if is_banned {
            DROP_THRESHOLD_MIN
        } else {
            DROP_THRESHOLD_MIN.max(shedder.threshold() * 2)
        };

        let credit = &mut entry.credit[class as usize];
        let is_within_share = if is_banned && !in_dialog {
            false
        } else if flow.is_stream() {
            // Messages on a connection are not retransmitted, so it is read more slowly instead.
            true
        } else {
            shedder.admit(credit, load.per_tick() / weight, threshold)
        };
        let passes =
            is_within_share && (!in_dialog || try_charge_memory(entry, bytes.len(), free_bytes));

        if is_banned {
            entry.flooding_seconds = 0;
        } else {
            shedder.observe(entry.load.per_tick() / weight);
        }
        shedder.count(passes);
        let label = if is_banned { "banned" } else { "over_share" };
        if !passes {
            entry.count_rejection(label);
        }

        // Even a rejection takes time that the dialogs now need. The sender retransmits.
        let is_excess = self.admission_state.is_behind
            && !in_dialog
            && !flow.is_stream()
            && shedder.is_half_of_heaviest(entry.load.per_tick() / weight);

        if entry.flooding_seconds >= FLOODING_SECONDS_MAX {
            self.ban_flood(flow, now);
        }
        if !passes {
            self.count_rejected(label);
        }

        if !is_banned {
            if passes && is_excess && !self.may_be_emergency(flow, bytes) {
                self.count_rejected("overloaded");
                return false;
            }
            return passes;
        }
        // A banned source may only continue its calls. Its connection is closed if it sends
        // anything else, unless that connection may carry calls.
        if !in_dialog && flow.is_stream() && !flow.is_ours() && !is_proven() {
            self.outbox.push(Output::Close {
                flow: flow.clone(),
                graceful: false,
            });
        }

        passes && self.has_our_locator(bytes)
    }

    fn may_be_emergency(&self, flow: &Flow, bytes: &[u8]) -> bool {
        let is_emergency = |invite: Message| {
            self.apps
                .may_be_emergency(&invite, self.peers.source_of(flow))
        };
        bytes.starts_with(b"INVITE ")
            && self.apps.has_emergency_routes()
            && Message::parse(Bytes::copy_from_slice(bytes)).is_ok_and(is_emergency)
    }

    /// Returns whether the message has a tag or branch that this cluster has issued, and thus
    /// belongs to an established call. Such calls continue despite a ban.
    fn has_our_locator(&self, bytes: &[u8]) -> bool {
        let Ok(message) = Message::parse(Bytes::copy_from_slice(bytes)) else {
            return false;
        };

        let sealer = self.sealer;
        let call_id = message.call_id().as_bytes();
        let opened = if message.is_request() {
            message.to_tag().map(|tag| sealer.open_tag(call_id, tag))
        } else {
            message
                .branch()
                .map(|branch| sealer.open_branch(call_id, branch))
        };
        opened.flatten().is_some()
    }

    /// Charges a new call to its source. Returns the counter label if the call must be shed for
    /// overload.
    pub(crate) fn check_load(&mut self, flow: &Flow, now: Instant) -> Option<&'static str> {
        if self.apps.configured_quotas().is_none() {
            let overloaded = self.admission_state.shedder.rejects_non_peers();
            return overloaded.then_some("overloaded");
        }

        let net = Net::source(flow.remote.ip());
        let tick = self.admission_state.tick(now);
        let Admission { table, shedder, .. } = &mut *self.admission_state;
        let entry = table.find_or_insert(net, tick, || classify(self.apps, self.peers, flow));
        entry.load.add(WORK_CALL);
        let load = entry.load.per_tick() / entry.class.weight();
        shedder.observe(load);

        let credit = &mut entry.credit[TrafficClass::Calls as usize];
        let is_within_share = shedder.admit(credit, load, shedder.threshold());
        let is_overloaded = if entry.class.is_peer() {
            shedder.rejects_peers()
        } else {
            shedder.rejects_non_peers()
        };
        let reason = if !is_within_share {
            Some("over_share")
        } else if is_overloaded {
            Some("overloaded")
        } else {
            None
        };

        if entry.flooding_seconds >= FLOODING_SECONDS_MAX {
            self.ban_flood(flow, now);
        }
        reason
    }

    /// Charges a request that has waited for too long to its source. Returns the counter label of
    /// its rejection.
    pub(crate) fn charge_shed_request(&mut self, flow: &Flow, now: Instant) -> &'static str {
        let throttled = self.check_load(flow, now);

        let Admission { table, shedder, .. } = &mut *self.admission_state;
        let is_among_heaviest = table
            .find(Net::source(flow.remote.ip()))
            .is_some_and(|entry| {
                shedder.is_among_heaviest(entry.load.per_tick() / entry.class.weight())
            });
        if is_among_heaviest {
            "over_share"
        } else {
            throttled.unwrap_or("overloaded")
        }
    }

    /// Checks the call and memory limits. Returns the counter label of an exceeded limit, or else
    /// charges the call to the source.
    pub(crate) fn check_capacity(
        &mut self,
        flow: &Flow,
        invite: &Message,
        load: CallLoad,
    ) -> Option<&'static str> {
        let quotas = self.apps.configured_quotas()?;
        let entry = self
            .admission_state
            .table
            .find(Net::source(flow.remote.ip()))?;

        // Unless the counts cover the whole node, each shard enforces an equal share of a limit.
        let limit_shares = if load.is_node_wide {
            1
        } else {
            self.node.shards
        };
        let is_full = |calls, max: Option<u32>| {
            max.is_some_and(|max| calls >= max.div_ceil(limit_shares.into()))
        };
        let per_source = quotas.calls_per_source;
        let source_calls_max = match entry.class {
            SourceClass::Unknown => per_source.or(Some(Quotas::CALLS_PER_SOURCE)),
            SourceClass::Loopback => per_source,
            SourceClass::Peer(_) => None,
        };
        // Only a peer may use more memory than other sources.
        let weight = if entry.class.is_peer() {
            entry.class.weight()
        } else {
            1
        };

        // A source may use as much as is still free (Choudhury and Hahne's dynamic thresholds), so
        // some memory always remains for the next source.
        let shard_calls =
            u64::from(load.of_source) * u64::from(limit_shares) / u64::from(self.node.shards);
        let used_bytes = (entry.bytes + shard_calls * HIBERNATED_CALL_BYTES) / u64::from(weight);
        let free_bytes = self.admission_state.free_bytes / u64::from(self.node.shards);

        if is_full(load.of_source, source_calls_max) {
            Some("calls_per_source")
        } else if is_full(load.total, quotas.calls) {
            Some("calls")
        } else if used_bytes >= free_bytes {
            Some("memory")
        } else {
            let bytes = NEW_CALL_BYTES + INVITE_COPIES * invite.bytes().len() as u64;
            entry.bytes += bytes;
            entry.current.calls_started = entry.current.calls_started.saturating_add(1);
            // An estimate until the next measurement.
            let free = &mut self.admission_state.free_bytes;
            *free = free.saturating_sub(bytes * u64::from(self.node.shards));
            None
        }
    }

    // ---- bans ----

    /// Merges a ban that another shard has issued or lifted.
    pub(crate) fn on_ban(&mut self, ban: Ban, now: Instant) {
        if self.admission_state.bans.merge(ban, now) {
            self.on_ban_changed(ban, now);
        }
    }

    fn on_ban_changed(&mut self, ban: Ban, now: Instant) {
        match ban.status {
            BanStatus::Flood => self.report_registered(ban.net, None, now),
            BanStatus::Lifted => self.admission_state.logins.forget(ban.net),
            BanStatus::Operator => {}
        }
    }

    /// Bans a source that keeps sending despite rejections.
    fn ban_flood(&mut self, flow: &Flow, now: Instant) {
        let reason = "it keeps sending despite rejections; if you trust it, add it as a [[peer]]";
        self.ban_automatically(flow, reason, now);
    }

    /// Returns how long an automatic ban of the source lasts. It is zero for a peer, which is never
    /// banned automatically.
    fn ban_duration(&mut self, flow: &Flow) -> Duration {
        let configured = self.apps.configured_quotas().and_then(|quotas| quotas.ban);
        let entry = self
            .admission_state
            .table
            .find(Net::source(flow.remote.ip()));
        match entry.map(|entry| &entry.class) {
            Some(SourceClass::Unknown) => configured.unwrap_or(Quotas::BAN),
            Some(SourceClass::Loopback) => configured.unwrap_or_default(),
            Some(SourceClass::Peer(_)) | None => Duration::ZERO,
        }
    }

    /// Bans a source for the time in the `ban_s` setting, unless it is a peer.
    fn ban_automatically(&mut self, flow: &Flow, reason: &str, now: Instant) {
        let address = flow.remote.ip();
        let net = Net::source(address);
        if let Some(entry) = self.admission_state.table.find(net) {
            entry.flooding_seconds = 0;
        }

        let duration = self.ban_duration(flow);
        if !duration.is_zero()
            && self.admission_state.bans.lookup(address, now).is_none()
            && self.issue_ban(net, BanStatus::Flood, duration, now)
        {
            tracing::warn!(
                target: "callring::refused",
                source = %flow.remote,
                seconds = duration.as_secs(),
                why = reason,
                "source banned"
            );
        }
    }

    /// Applies an operator's ban for `seconds`, or lifts it with 0. Returns whether anything
    /// changed.
    pub(crate) fn apply_operator_ban(&mut self, net: Net, seconds: u32, now: Instant) -> bool {
        let kind = match seconds {
            0 => BanStatus::Lifted,
            _ => BanStatus::Operator,
        };
        self.issue_ban(net, kind, Duration::from_secs(seconds.into()), now)
    }

    /// Issues a ban and distributes it to every other shard, on this node and on linked members.
    fn issue_ban(&mut self, net: Net, kind: BanStatus, duration: Duration, now: Instant) -> bool {
        let Some(ban) = self.admission_state.bans.issue(net, kind, duration, now) else {
            return false;
        };

        let node = self.node;
        self.outbox.broadcast(node, || Input::Ban(ban));
        for info in node.view.live().filter(|info| info.id != node.me()) {
            self.send_bans(info.id, info.meta.shards, vec![ban]);
        }
        self.on_ban_changed(ban, now);
        true
    }

    /// Sends all bans to every shard of a newly linked member.
    pub(crate) fn sync_bans(&mut self, member: MemberId, shards: u16, now: Instant) {
        let bans = self.admission_state.bans.all(now);
        if self.node.shard == 0 && !bans.is_empty() {
            self.send_bans(member, shards, bans);
        }
    }

    fn send_bans(&mut self, member: MemberId, shards: u16, bans: Vec<Ban>) {
        let frame = Frame::Bans(Bans { bans });
        let from_shard = self.node.shard;
        for to_shard in 0..shards.max(1) {
            let address = Address {
                from_shard,
                to_shard,
            };
            self.outbox.send_frame(member, address, &frame);
        }
    }
}
