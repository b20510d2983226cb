//! Starts a node that has a store: reads it, waits for the other members, collects their reports
//! and passes the records to the shards (PROTOCOL.md rule 31). Afterwards it keeps the store's head
//! up to date. The logic that assesses records is in [`callring_proto::cluster::recovery`].
//!
//! A stored record may be stale, because its call may have gone on at other members while this node
//! was down. Each member therefore reports when it last saw each node serve, and these reports are
//! the *evidence* by which each record is assessed.
//!
//! The node advertises its progress as a [`RecoveryState`]:
//!
//! - `Waiting`: it is still recovering.
//! - `Recovered`: it has recently loaded its records, and is serving. A node that serves without
//!   having been able to read its store advertises a special `Recovered`:
//!   [`RecoveryState::store_unread`].
//! - `Established`: it has been serving for [`LATE_JOIN`], after which other nodes with a store are
//!   no longer expected back.

use std::io;
use std::sync::mpsc::SyncSender;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use callring_proto::base::ids::{CallId, NodeId};
use callring_proto::cluster::recovery::{
    Activity, AssessedRecord, Change, Contents, Evidence, Head, LATE_JOIN, StoredRecord,
    missing_nodes, others_serve,
};
use callring_proto::cluster::recovery::{LastMembership, RecoveryState};
use callring_proto::cluster::view::{MemberInfo, View};
use callring_proto::sip::locator::Sealer;
use tokio::sync::{oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

use super::shard_link::{StoreInput, StoreLink};
use super::writer::{self, Batch, Job, Start};
use super::{Archive, Health, StoreHost, StoreOptions, cluster_hash};
use crate::util::{Clock, JoinSetExt as _, locked, spawn, spawn_blocking, wall};

/// Records passed to the shards at a time.
const LOAD_BATCH: usize = 256;
/// The longest wait for the first write, and for other members to load their records.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(5);
/// The longest wait for the members' reports.
const REPORTS_TIMEOUT: Duration = Duration::from_secs(3);
const READ_RETRY: Duration = Duration::from_millis(500);
const REQUEST_RETRY: Duration = Duration::from_millis(50);

/// What was read from the store.
#[derive(Default)]
struct Loaded {
    head: Head,
    records: Vec<StoredRecord>,
    /// The keys of all stored records.
    keys: Vec<CallId>,
    integrity: Integrity,
}

/// How much of a store's contents this node can use.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Integrity {
    #[default]
    Intact,
    /// Some entries cannot be decoded. The others are used.
    Damaged,
    /// The store belongs to another cluster, so its head and records are ignored.
    Foreign,
}

impl Loaded {
    /// Why the contents must be archived before the first write, if they must.
    fn archive(&self) -> Option<Archive> {
        match self.integrity {
            Integrity::Damaged | Integrity::Foreign => Some(Archive::Unreadable),
            Integrity::Intact if self.keys.is_empty() => None,
            Integrity::Intact => Some(Archive::Previous),
        }
    }
}

/// Returns the recovery state that a member advertises.
fn recovery_state(member: &MemberInfo) -> &RecoveryState {
    &member.meta.recovery
}

async fn read(options: &StoreOptions, cluster: u64) -> io::Result<Loaded> {
    let store = options.store.clone();
    let listed = spawn_blocking(move || {
        let entries = locked(&store).list()?;
        io::Result::Ok((Contents::parse(&entries), Contents::keys(&entries)))
    });
    let (contents, keys) = listed.await.map_err(io::Error::other)??;
    let mut loaded = Loaded {
        keys,
        ..Loaded::default()
    };

    let head = contents.head.as_ref();
    if head.is_some_and(|head| head.cluster != cluster) {
        tracing::warn!("the store was written by another cluster, so its records are not restored");
        loaded.integrity = Integrity::Foreign;
        return Ok(loaded);
    }

    if contents.undecodable > 0 {
        let entries = contents.undecodable;
        tracing::warn!(
            entries,
            "some entries of the store are damaged or have another format"
        );
        loaded.integrity = Integrity::Damaged;
    }

    loaded.head = contents.head.unwrap_or_default();
    loaded.records = contents.records;
    Ok(loaded)
}

/// Reads the store, and reports a failure in the log, the metrics and the status.
async fn read_and_report(
    options: &StoreOptions,
    cluster: u64,
    on_failure: &(dyn Fn() + Sync),
) -> Option<Loaded> {
    let loaded = read(options, cluster).await;
    if let Err(error) = &loaded {
        on_failure();
        let problem = Some(format!("the store can't be read: {error}"));
        if options.health.set_problem(problem.clone()) != problem {
            tracing::warn!(%error, "the store can't be read; the node keeps trying");
        }
    } else {
        options.health.set_problem(None);
    }
    loaded.ok()
}

/// A node's store between the first read and the start of service.
pub(crate) struct Recovery {
    options: StoreOptions,
    /// A keyed hash that identifies the cluster.
    cluster: u64,
    /// `None` if the store could not be read in time.
    loaded: Option<Loaded>,
}

impl Recovery {
    /// Reads the store. It may start later than the node, so this retries for the time in
    /// `options.patience`.
    pub(crate) async fn read(
        options: StoreOptions,
        sealer: &Sealer,
        on_failure: &(dyn Fn() + Sync),
    ) -> Self {
        let cluster = cluster_hash(sealer);
        let deadline = Instant::now() + options.patience;

        let mut loaded = read_and_report(&options, cluster, on_failure).await;
        while loaded.is_none() && Instant::now() < deadline {
            sleep(READ_RETRY).await;
            loaded = read_and_report(&options, cluster, on_failure).await;
        }

        Self {
            options,
            cluster,
            loaded,
        }
    }

    pub(crate) fn health(&self) -> Arc<Health> {
        self.options.health.clone()
    }

    fn last_members(&self) -> Option<&LastMembership> {
        self.loaded.as_ref().map(|loaded| &loaded.head.members)
    }

    /// The number of the incarnation that wrote the store.
    pub(crate) fn incarnation(&self) -> u32 {
        self.last_members()
            .map_or(0, |last_members| last_members.me.incarnation.number)
    }

    /// The recovery state that the node publishes first. It lists the members that the store's
    /// head names.
    pub(crate) fn first_state(&self) -> RecoveryState {
        RecoveryState::Waiting(
            self.last_members()
                .map_or(&[][..], |last_members| &last_members.incarnations)
                .into(),
        )
    }

    /// Returns when the node can serve. Fails if the writer's thread cannot be started.
    pub(crate) async fn run(
        self,
        host: Arc<dyn StoreHost>,
        mut views: watch::Receiver<Arc<View>>,
        clock: Clock,
    ) -> io::Result<()> {
        // This fails only if the node is stopping.
        let _ = views.wait_for(|view| view.member(view.me).is_some()).await;

        let head = Arc::new(Mutex::new(Head {
            cluster: self.cluster,
            ..Head::default()
        }));
        let node = RecoveryContext {
            writer: writer::spawn(self.options.clone(), head.clone(), host.clone())?,
            options: self.options,
            head,
            activity: Arc::default(),
            views: views.clone(),
            host,
        };

        let health = &node.options.health;
        for shard in 0..node.host.shards() {
            let link = StoreLink::new(node.writer.clone(), health.clone(), node.options.waits);
            node.host.send(shard, StoreInput::Attach(link)).await;
        }

        if let Some(loaded) = &self.loaded {
            locked(&node.activity).extend(&loaded.head.served);
        }
        let activity = node.activity.clone();
        node.host
            .set_reporter(Box::new(move || locked(&activity).report(wall())));
        spawn(node.clone().update_head(clock));

        if let Some(loaded) = self.loaded {
            node.recover(loaded, ReadTime::AtStart).await;
        } else {
            tracing::warn!(
                "the node serves without its store, and restores its records once it can be read"
            );
            node.host.publish(RecoveryState::store_unread()).await;
            spawn(node.recover_later(self.cluster));
        }

        let all_serve = |view: &Arc<View>| {
            !view
                .live()
                .any(|member| recovery_state(member).is_waiting())
        };
        // Give the other members time to leave the state `Waiting`. If this times out, startup
        // continues, but the shards go on waiting.
        let _ = timeout(PROGRESS_TIMEOUT, views.wait_for(all_serve)).await;
        Ok(())
    }
}

/// When the store could first be read.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ReadTime {
    /// Before the node began to serve. It then waits for the members that it knew.
    AtStart,
    /// While the node was already serving.
    Later,
}

/// The parts of a running node that recovery uses. They do not keep the node alive.
#[derive(Clone)]
struct RecoveryContext {
    options: StoreOptions,
    writer: SyncSender<Job>,
    /// The head as it is to be written next. The writer shares it.
    head: Arc<Mutex<Head>>,
    /// The periods in which members have served, from which this node's report is made.
    activity: Arc<Mutex<Activity>>,
    views: watch::Receiver<Arc<View>>,
    host: Arc<dyn StoreHost>,
}

impl RecoveryContext {
    fn view(&self) -> Arc<View> {
        self.views.borrow().clone()
    }

    /// Retries reading the store until that succeeds or the node stops, and then recovers.
    async fn recover_later(self, cluster: u64) {
        while self.views.has_changed().is_ok() {
            if let Some(loaded) =
                read_and_report(&self.options, cluster, &|| self.host.count_failure()).await
            {
                tracing::info!("the store can be read now");
                locked(&self.activity).extend(&loaded.head.served);
                return self.recover(loaded, ReadTime::Later).await;
            }
            sleep(READ_RETRY).await;
        }
    }

    /// Passes the stored records to the shards, and starts the writer.
    async fn recover(&self, loaded: Loaded, read_time: ReadTime) {
        let last_members = &loaded.head.members;
        let deadline = Instant::now() + self.options.patience;
        if read_time == ReadTime::AtStart {
            self.wait_for_members(last_members, deadline).await;
        }

        let changes = if loaded.integrity == Integrity::Foreign {
            // The records of another cluster are deleted, after the writer has archived them.
            loaded
                .keys
                .iter()
                .map(|key| (key.to_bytes(), None))
                .collect()
        } else {
            self.assess_and_load(&loaded, deadline).await
        };

        let (first_attempt, attempted) = oneshot::channel();
        let writer = self.writer.clone();
        let start = Job::Start(Start {
            archive: loaded.archive(),
            changes,
            current_at: loaded.head.current_at,
            keys: Some(loaded.keys),
            first_attempt: Some(first_attempt),
        });
        // The writer's queue may be full, and sending to it blocks.
        drop(spawn_blocking(move || writer.send(start).is_ok()));
        let _ = timeout(PROGRESS_TIMEOUT, attempted).await; // The writer reports its own failures.

        let view = self.view();
        let me = view.member(view.me);
        if me.is_some_and(|me| *recovery_state(me) != RecoveryState::Established) {
            self.host
                .publish(RecoveryState::Recovered(
                    last_members.incarnations.as_slice().into(),
                ))
                .await;
        }
    }

    /// Assesses the stored records by the members' reports, and passes those that are not obsolete
    /// to the shards.
    ///
    /// Returns changes that write each of those records again, together with its own time and
    /// assessment. A record normally takes its time from the head. Without these changes, the next
    /// head would therefore make the records look current.
    async fn assess_and_load(&self, loaded: &Loaded, deadline: Instant) -> Vec<Change> {
        if loaded.records.is_empty() {
            return Vec::new();
        }

        let evidence = self.collect_evidence(&loaded.head.members).await;
        locked(&self.activity).merge(&evidence);

        let view = self.view();
        let mut changes = Vec::new();
        let mut outdated = 0;
        for chunk in loaded.records.chunks(LOAD_BATCH) {
            let mut records = Vec::new();
            for stored in chunk {
                if let Some(assessed) = evidence.assess(stored, &view, wall()) {
                    changes.push(stored.pin(assessed.outdated));
                    outdated += usize::from(assessed.outdated);
                    records.push(assessed);
                }
            }
            self.load(records, deadline).await;
        }

        let records = changes.len();
        let obsolete = loaded.records.len() - changes.len();
        tracing::info!(
            records,
            outdated,
            obsolete,
            "records were loaded from the store"
        );
        changes
    }

    /// Waits until the members in the store's head are back, or others already serve, or the
    /// deadline has passed.
    async fn wait_for_members(&self, last_members: &LastMembership, deadline: Instant) {
        let mut views = self.views.clone();
        let mut logged_missing = 0;
        let of = last_members.incarnations.len();
        let limit_s = self.options.patience.as_secs();

        loop {
            let view = views.borrow_and_update().clone();
            let missing = missing_nodes(last_members, &view).len();
            if missing == 0 || others_serve(last_members, &view) {
                break;
            }

            if missing != logged_missing {
                logged_missing = missing;
                tracing::info!(
                    missing,
                    of,
                    limit_s,
                    "the node waits for members that may have calls in their stores"
                );
                let problem = format!(
                    "it waits up to {limit_s} s for {missing} of {of} members with a store"
                );
                self.options.health.set_problem(Some(problem));
            }

            if !matches!(timeout_at(deadline, views.changed()).await, Ok(Ok(()))) {
                tracing::warn!(
                    missing,
                    of,
                    "some members have not come back; calls go on without them"
                );
                break;
            }
        }

        self.options.health.set_problem(None);
    }

    /// Requests the report of every live member, retrying for up to [`REPORTS_TIMEOUT`]. A member
    /// that sends none is added with `Evidence::add_silent`, which assumes that it is serving
    /// unless it is known to have just started.
    async fn collect_evidence(&self, last_members: &LastMembership) -> Evidence {
        let mut evidence = Evidence::default();
        let deadline = Instant::now() + REPORTS_TIMEOUT;
        evidence.add_own(self.view().me.node, locked(&self.activity).report(wall()));

        while self.host.is_running() {
            let view = self.view();
            let mut requests = JoinSet::new();
            // A member is `known` once its metadata has arrived. One in the state `None` has no
            // store, and thus no report.
            let needs_report = |member: &&MemberInfo| member.known && !evidence.has(member.id.node);
            for member in view.live().filter(needs_report) {
                let host = self.host.clone();
                let member = member.clone();
                requests.spawn_boxed(async move {
                    let report = match recovery_state(&member) {
                        RecoveryState::NoStore => Ok(None),
                        _ => host.request_report(member.id.node).await.map(Some),
                    };
                    (member, report, wall())
                });
            }

            while let Some(Ok((member, report, at))) = requests.join_next().await {
                match report {
                    Ok(Some(report)) => evidence.add(member.id.node, report, at),
                    Ok(None) => evidence.add_silent(&member, last_members, at),
                    Err(error) => tracing::debug!(member = %member.name, %error, "no store report"),
                }
            }

            let view = self.view();
            let without_report: Vec<_> = view
                .live()
                .filter(|member| !evidence.has(member.id.node))
                .collect();
            if without_report.is_empty() || Instant::now() >= deadline {
                for member in without_report {
                    evidence.add_silent(member, last_members, wall());
                }
                break;
            }
            sleep(REQUEST_RETRY).await;
        }

        for (node, ahead_s) in evidence.clock_offsets() {
            self.warn_of_clock(node, ahead_s);
        }
        evidence
    }

    fn warn_of_clock(&self, node: NodeId, ahead_s: f64) {
        let member = self.view().name(node);
        let ahead_s = ahead_s.round();
        tracing::warn!(
            %member,
            ahead_s,
            "a member's clock differs from this node's; check NTP on both"
        );
    }

    /// Passes records to their shards, and waits until each shard has taken them.
    async fn load(&self, records: Vec<AssessedRecord>, deadline: Instant) {
        let shards = self.host.shards();
        let mut by_shard = vec![Vec::new(); shards.into()];
        for assessed in records {
            by_shard[usize::from(assessed.record.key.shard(shards))].push(assessed);
        }

        for (shard, records) in (0..).zip(by_shard) {
            let (done, taken) = oneshot::channel();
            let input = StoreInput::Load(records, deadline - Instant::now(), done);
            self.host.send(shard, input).await;
            let _ = taken.await;
        }
    }

    /// Tracks the members and their activity for as long as the node runs.
    async fn update_head(mut self, clock: Clock) {
        let mut serving_since = None;
        loop {
            let view = self.views.borrow_and_update().clone();
            let served = {
                let mut activity = locked(&self.activity);
                activity.observe(&view, clock.now(), wall());
                activity.report(wall()).served
            };

            let have_members_changed = {
                let mut head = locked(&self.head);
                let members = head.members.next(&view);
                head.served = served;
                let has_changed = members != head.members;
                head.members = members;
                has_changed
            };

            if have_members_changed {
                // This only wakes the writer. If its queue is full, it is awake.
                let _ = self.writer.try_send(Job::Write(Batch::default()));
            }

            if let Some(RecoveryState::Recovered(_)) = view.member(view.me).map(recovery_state)
                && serving_since.get_or_insert_with(Instant::now).elapsed() >= LATE_JOIN
            {
                self.host.publish(RecoveryState::Established).await;
            }

            tokio::select! {
                changed = self.views.changed() => if changed.is_err() { return },
                () = sleep_until(Instant::now() + Duration::from_secs(1)) => {}
            }
        }
    }
}
