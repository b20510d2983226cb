//! Derives the problems that `callring status` and the metrics report from the cluster's state.
//!
//! The admin handler gathers the members' replies into [`Observations`]. Each check reads them and
//! adds a [`Finding`] for every problem, with a verdict and advice for the operator. The worst
//! verdict is that of the cluster. The checks do no I/O.

mod app_versions;
mod nodes;
mod quality;
mod queues;
mod report;
mod services;
mod trunks;

use callring_media::engine::{Capacity, EngineReport};
use callring_proto::base::sort::DynSort as _;
use callring_proto::cluster::view::FormerMember;
use callring_proto::io::DutySummary;
use callring_runtime::membership::{BACK_OFF_PERCENT, DuplicateNodeName};
use callring_runtime::quic::LinkLoss;
use callring_runtime::service_errors::FailingService;
use callring_webhooks::AppStats;

pub(crate) use self::report::Finding;
use self::report::Report;
use super::api::{Member, Peer, State, Verdict};
use super::summaries::NodeSummary;

/// The observations on which the diagnosis is based.
#[derive(Clone, Debug, Default)]
pub(super) struct Observations<'a> {
    /// The name of the local member.
    pub(crate) me: &'a str,
    /// Names that two running nodes share.
    pub(crate) duplicate_names: &'a [DuplicateNodeName],
    /// Nodes whose certificates are revoked.
    pub(crate) revoked: &'a [String],
    /// Whether the node is in a cluster.
    pub(crate) clustered: bool,
    /// All known members.
    pub(crate) members: &'a [Member],
    /// Members that are down, and that only other members know of.
    pub(crate) down_elsewhere: &'a [String],
    /// Live members that did not respond.
    pub(crate) unreachable: &'a [String],
    /// Members whose replies to this node's shards are overdue.
    pub(crate) silent: &'a [String],
    /// Links with heavy packet loss, each with the name of its sending member.
    pub(crate) lossy_links: &'a [(String, LinkLoss)],
    /// Members whose settings equal this node's. Their configuration hash differs only because
    /// their release computes it differently.
    pub(crate) equal_settings: &'a [String],
    /// Members whose users file differs from this node's.
    pub(crate) different_users: &'a [String],
    /// Members whose store fails, and why.
    pub(crate) store_problems: &'a [(String, String)],
    /// Stored records that are neither restored nor dropped yet, over all members.
    pub(crate) store_pending: usize,
    /// Members that rejected the issuer's keys, and why.
    pub(crate) key_problems: &'a [(String, String)],
    /// Members that cannot deliver CDRs, and why.
    pub(crate) cdr_problems: &'a [(String, String)],
    /// The summary of each member that has responded, by name.
    pub(crate) nodes: &'a [(String, &'a NodeSummary)],
    /// The failing services of each member.
    pub(crate) services: &'a [(String, Vec<FailingService>)],
    /// The issuer and what it waits for, if a key rotation is in progress.
    pub(crate) rotations: &'a [(String, String)],
    /// The number of audio streams that each member hosts.
    pub(crate) streams: &'a [(String, usize)],
    /// The configured peers.
    pub(crate) peers: &'a [Peer],
    /// The cluster-wide jobs that each member runs, such as trunk registrations and OPTIONS pings.
    pub(crate) duties: &'a [DutySummary],
    /// Shards of this node that did not respond.
    pub(crate) unresponsive_shards: usize,
    /// The configured replication factor, which includes the owner.
    pub(crate) copies: usize,
    /// Calls with fewer replicas than configured, over all members.
    pub(crate) under_replicated: u64,
    /// Answered calls that only one live member has, over all members.
    pub(crate) uncovered: u64,
    /// Whether this member can reach only half of the cluster or less. One of two members does not
    /// count as a minority.
    pub(crate) in_minority: bool,
    /// Whether this member has stopped serving SIP, because it has lost the majority.
    pub(crate) is_cut_off: bool,
    /// The members that this one has not met since its restart, and needs for a majority.
    pub(crate) awaited: &'a [FormerMember],
    /// Whether this member has a store.
    pub(crate) has_store: bool,
    /// Whether this member has no memory left for new calls.
    pub(crate) out_of_memory: bool,
    /// Messages sent without a replica, over all members.
    pub(crate) sent_unreplicated: u64,
    /// The status of the media engines, as seen from this member.
    pub(crate) engines: &'a [EngineReport],
    /// The status of the remote applications, as seen from this member.
    pub(crate) apps: &'a [AppStats],
}

/// Returns the findings, worst first.
pub(super) fn diagnose(observed: &Observations<'_>) -> Vec<Finding> {
    let mut report = Report::default();
    check_resources(observed, &mut report);
    nodes::check_nodes(observed, &mut report);
    trunks::check_trunks(observed, &mut report);
    check_media_engines(observed, &mut report);
    check_cdr_sinks(observed, &mut report);
    check_applications(observed, &mut report);
    app_versions::check_app_versions(observed, &mut report);
    services::check_services(observed, &mut report);
    quality::check_quality(observed, &mut report);
    queues::check_queues(observed, &mut report);

    if observed.clustered {
        check_duplicate_names(observed.duplicate_names, &mut report);
        check_members(observed, &mut report);
        check_minority(observed, &mut report);
        check_responsiveness(observed, &mut report);
        check_packet_loss(observed, &mut report);
        check_stores(observed, &mut report);
        check_keys(observed, &mut report);
        check_revoked(observed, &mut report);
        check_draining(observed, &mut report);
        check_admission_weights(observed, &mut report);
        check_replication(observed, &mut report);
        check_consistency(observed, &mut report);
    } else {
        check_stores(observed, &mut report);
        let text = match observed.has_store {
            true => "standalone: calls are not replicated; the store keeps them over a restart",
            false => "standalone: calls are not replicated and end with this node",
        };
        report.ok("standalone", "", text.into());
    }

    report.finish()
}

/// Returns the verdict and the advice of findings that are ordered worst first.
pub(super) fn summarize(findings: Vec<Finding>) -> (Verdict, Vec<String>) {
    let verdict = findings.first().map_or(Verdict::Ok, |worst| worst.verdict);
    let advice = findings.into_iter().map(|finding| finding.advice).collect();
    (verdict, advice)
}

/// Reports the unresponsive shards and the exhausted memory of this node.
fn check_resources(observed: &Observations<'_>, report: &mut Report) {
    let me = observed.me;
    if observed.unresponsive_shards > 0 {
        let count = observed.unresponsive_shards;
        report.critical(
            "shard_unresponsive",
            me,
            format!(
                "unresponsive shards (worker threads) on {me}: {count}; their calls are stalled. \
                 Run `systemctl restart callring` on {me}; other members take over its calls"
            ),
        );
    }

    if observed.out_of_memory {
        report.critical(
            "memory_full",
            me,
            format!(
                "{me} rejects new calls because it has reached its memory limit; `callring \
                 sources` shows the busiest sources. Raise [limits] `memory_mb`, or add a node"
            ),
        );
    }
}

fn check_media_engines(observed: &Observations<'_>, report: &mut Report) {
    let me = observed.me;
    let engines = observed.engines;
    let verdict = match engines.iter().any(|engine| engine.up && !engine.removed) {
        true => Verdict::Degraded,
        false => Verdict::Critical,
    };
    for EngineReport { engine, .. } in engines.iter().filter(|engine| !engine.up) {
        let text = format!(
            "media engine {engine} does not respond to {me}: check that rtpengine is running; \
             `callring media` shows which members can reach it"
        );
        report.add(verdict, "engine_down", engine, text);
    }

    let live = || engines.iter().filter(|engine| engine.up);
    for engine in live() {
        let Some(fault) = engine.dtmf_fault else {
            continue;
        };
        // Only applications receive digits. A relayed call passes them on as RTP.
        let verdict = match observed.apps {
            [] => Verdict::Ok,
            _ => Verdict::Degraded,
        };
        let text = format!("media engine {}: {}", engine.engine, fault.advice());
        report.add(verdict, "engine_without_dtmf", &engine.engine, text);
    }

    let usable = || live().filter(|engine| !engine.removed);
    let is_any_available = usable().any(|engine| engine.capacity == Capacity::Available);
    for EngineReport {
        engine, capacity, ..
    } in usable()
    {
        let (verdict, effect) = if !is_any_available {
            (Verdict::Critical, "new calls with media get 503")
        } else if *capacity == Capacity::Full {
            (Verdict::Degraded, "new calls go to other engines")
        } else {
            continue;
        };
        let text = format!("media engine {engine} is full: {effect}");
        report.add(verdict, "engine_full", engine, text);
    }
}

fn check_cdr_sinks(observed: &Observations<'_>, report: &mut Report) {
    for (member, problem) in observed.cdr_problems {
        report.degraded("cdr_sink_failing", member, format!("{member}: {problem}"));
    }
}

fn check_applications(observed: &Observations<'_>, report: &mut Report) {
    let me = observed.me;
    for AppStats { app, .. } in observed.apps.iter().filter(|app| app.urls_down > 0) {
        report.degraded(
            "application_failing",
            app,
            format!(
                "requests from {me} to a URL of application {app} are failing: see `journalctl -u \
                 callring` on that node"
            ),
        );
    }
}

/// Reports one finding for each name that two running nodes share, which otherwise looks like a
/// network partition.
fn check_duplicate_names(duplicates: &[DuplicateNodeName], report: &mut Report) {
    for DuplicateNodeName { name, addresses } in duplicates {
        let addresses: Vec<String> = addresses.iter().map(ToString::to_string).collect();
        let addresses = addresses.join(" and ");
        report.critical(
            "duplicate_name",
            name,
            format!(
                "two nodes run under the name {name} (seen at {addresses}) and disconnect each \
                 other: stop one, or give it a unique name and a matching certificate (`callring \
                 pki issue`)"
            ),
        );
    }
}

/// Reports the members that are down or suspect.
fn check_members(observed: &Observations<'_>, report: &mut Report) {
    let in_state = |state| -> Vec<&str> {
        observed
            .members
            .iter()
            .filter(|member| member.state == state)
            .map(|member| member.name.as_str())
            .collect()
    };

    let mut down = in_state(State::Down);
    down.extend(observed.down_elsewhere.iter().map(String::as_str));
    let (revoked, restartable): (Vec<&str>, Vec<&str>) = down
        .into_iter()
        .partition(|name| observed.revoked.iter().any(|revoked| revoked == name));

    let effect = match observed.in_minority {
        true => "",
        false => ", other members take over its calls",
    };
    let mut report_down = |members: &[&str], remedy: &str| {
        if !members.is_empty() {
            let names = members.join(", ");
            let text = format!("{names}: down{effect}; {remedy}");
            report.degraded("member_down", &names, text);
        }
    };
    report_down(
        &restartable,
        "run `systemctl start callring` there, or `callring members forget NAME` if it is \
         permanently gone",
    );
    // The node may have been issued another certificate since the revocation.
    report_down(
        &revoked,
        "it cannot rejoin with its revoked certificate. Start it only if it has a new one, or run \
         `callring members forget NAME` if it is permanently gone",
    );

    let suspect = in_state(State::Suspect);
    if !suspect.is_empty() {
        let names = suspect.join(", ");
        report.degraded(
            "member_suspect",
            &names,
            format!(
                "{names}: missed a probe, and may be down or overloaded; follow its state with \
             `callring members --watch`"
            ),
        );
    }
}

/// Reports that this node cannot reach a majority of the members.
fn check_minority(observed: &Observations<'_>, report: &mut Report) {
    let me = observed.me;
    let has_met_no_member = observed.members.len() == 1;
    if observed.is_cut_off && !observed.awaited.is_empty() {
        let names: Vec<&str> = observed
            .awaited
            .iter()
            .map(|member| &*member.name)
            .collect();
        let names = names.join(", ");
        report.critical(
            "minority",
            me,
            format!(
                "{me} has not met {names} since its restart and lacks the majority, so it is not \
                 ready and serves no SIP. Start them, repair the network, or run `callring \
                 members forget NAME` for each machine that is switched off"
            ),
        );
    } else if observed.is_cut_off && has_met_no_member {
        report.critical(
            "minority",
            me,
            format!(
                "{me} has met no other member since its start, so it is not ready and serves no \
                 SIP. Start another member, check `seeds` and the network, or set `minority` to \
                 \"serve\" and run `callring reload`"
            ),
        );
    } else if observed.in_minority || observed.is_cut_off {
        let effect = match observed.is_cut_off {
            true => "it is not ready and serves no SIP, and the others may be serving its calls",
            false => {
                "calls of the missing members fail over only on their next SIP message, and timers \
                 do not end calls"
            }
        };
        report.critical(
            "minority",
            me,
            format!(
                "{me} can reach only half of the cluster or less: {effect}. `callring members` \
                 lists the missing members: start them, repair the network, or run `callring \
                 members forget NAME` for each machine that is switched off"
            ),
        );
    }
}

/// Reports the members that did not reply to the admin query (`unreachable`), and those whose
/// replies to this node's shards are overdue (`silent`).
fn check_responsiveness(observed: &Observations<'_>, report: &mut Report) {
    if !observed.unreachable.is_empty() {
        let names = observed.unreachable.join(", ");
        report.degraded(
            "member_unresponsive",
            &names,
            format!(
                "{names}: alive but did not respond within 1 s, so the totals are incomplete; run \
             `callring status` there"
            ),
        );
    }

    if !observed.silent.is_empty() {
        let names = observed.silent.join(", ");
        let me = observed.me;
        report.degraded(
            "member_silent",
            &names,
            format!(
                "{names}: not replying to {me}; its calls are taken over unless another member \
             still reaches it. If this persists, run `callring preflight` there"
            ),
        );
    }
}

/// Reports the links with heavy packet loss in one finding, the worst first.
fn check_packet_loss(observed: &Observations<'_>, report: &mut Report) {
    const LINKS_NAMED_MAX: usize = 6;

    let mut links = Vec::from_iter(observed.lossy_links);
    if links.is_empty() {
        return;
    }

    links.dyn_sort_by_key(|(_, link)| std::cmp::Reverse(link.ppm));
    let named = links
        .iter()
        .take(LINKS_NAMED_MAX)
        .map(|(from, link)| format!("{from} to {} ({}%)", link.member, link.ppm / 10_000));
    let mut named = Vec::from_iter(named).join(", ");
    if links.len() > LINKS_NAMED_MAX {
        named = format!("{named} and {} more", links.len() - LINKS_NAMED_MAX);
    }

    report.degraded(
        "packet_loss",
        "",
        format!(
            "heavy packet loss from {named}: responses are delayed, and calls may fail over \
         needlessly; check the network between these nodes, and their CPU load"
        ),
    );
}

fn check_stores(observed: &Observations<'_>, report: &mut Report) {
    let can_own_calls = |member: &&Member| is_live(member) && member.role == "member";
    let member_count = observed.members.iter().filter(can_own_calls).count();

    // If as many stores fail as a call has copies, all copies of some call may be on members whose
    // store fails.
    let may_affect_all_copies = observed.store_problems.len() >= observed.copies.min(member_count);
    let (verdict, effect) = match may_affect_all_copies {
        true => (Verdict::Critical, "a power cut would lose calls"),
        false => (
            Verdict::Degraded,
            "a power cut would leave fewer stored copies",
        ),
    };
    for (name, reason) in observed.store_problems {
        let text = format!("the store of {name} is failing, so {effect}: {reason}");
        report.add(verdict, "store_failing", name, text);
    }

    if observed.store_pending > 0 {
        let records = pluralize(observed.store_pending, "record is", "records are");
        let text = format!(
            "recovery from the stores is in progress: {records} not restored or dropped yet, so \
             some calls and registrations may not be listed"
        );
        report.ok("store_recovering", "", text);
    }
}

fn check_keys(observed: &Observations<'_>, report: &mut Report) {
    for (name, reason) in observed.key_problems {
        report.critical("keys_rejected", name, format!("{name}: {reason}"));
    }

    for (issuer, waits_for) in observed.rotations {
        let text = format!(
            "a key rotation is in progress, and waits for {waits_for}; `callring pki rotate` on \
             {issuer} follows it"
        );
        report.ok("key_rotation", issuer, text);
    }
}

/// Reports the nodes whose certificate is revoked, unless they are alive. A node that is alive has
/// rejoined with a new certificate. A node that is down may have a new certificate too, but is
/// reported anyway.
fn check_revoked(observed: &Observations<'_>, report: &mut Report) {
    for name in observed.revoked {
        let has_rejoined = |member: &Member| member.name == *name && member.state == State::Alive;
        if !observed.members.iter().any(has_rejoined) {
            let text = "certificate revoked; to rejoin, it needs a new one from `callring pki \
                        issue`";
            report.ok("certificate_revoked", name, format!("{name}: {text}"));
        }
    }
}

/// Reports each draining member, and that no new call is accepted if all members are draining.
fn check_draining(observed: &Observations<'_>, report: &mut Report) {
    let can_own_calls = |member: &&Member| is_live(member) && member.role == "member";
    let mut owners = observed.members.iter().filter(can_own_calls).peekable();
    if owners.peek().is_some() && owners.all(|member| member.draining) {
        let text = "every member is draining, so no new call is accepted; run `callring undrain` \
                    on one of them";
        report.critical("all_draining", "", text.into());
    }

    let is_draining = |member: &&Member| is_live(member) && member.draining;
    for member in observed.members.iter().filter(is_draining) {
        let name = &member.name;
        let hosted = observed
            .streams
            .iter()
            .find(|(host, count)| host == name && *count > 0);
        let streams = hosted.map_or_else(String::new, |(_, count)| {
            format!(
                " and {}",
                pluralize(*count, "audio stream", "audio streams")
            )
        });
        let remaining = member.calls_owned.map_or_else(String::new, |calls| {
            format!(" ({}{streams} left)", pluralize(calls, "call", "calls"))
        });

        report.ok(
            "draining",
            name,
            format!(
                "{name}: draining{remaining}, handing its calls over to other members; unless it \
                 is stopping, `callring undrain` there cancels that"
            ),
        );
    }
}

/// Reports the members that temporarily accept less than their share of new calls. `intake` is a
/// member's admission weight, in percent of that share.
fn check_admission_weights(observed: &Observations<'_>, report: &mut Report) {
    for member in observed.members.iter().filter(|member| is_live(member)) {
        let name = &member.name;
        match member.intake {
            Some(BACK_OFF_PERCENT) => report.degraded(
                "member_in_back_off",
                name,
                format!(
                    "{name}: in back-off, because it rejected most new calls with 5xx; it gets \
                 {BACK_OFF_PERCENT}% of its share of forwarded calls. `callring why` shows the \
                 reasons"
                ),
            ),
            Some(percent @ 1..100) => report.ok(
                "ramping_up",
                name,
                format!("{name}: ramping up, and gets {percent}% of its share of forwarded calls"),
            ),
            _ => {}
        }
    }
}

/// Reports that there are fewer members than the replication factor (`copies`), and reports the
/// calls and messages that lack replicas.
fn check_replication(observed: &Observations<'_>, report: &mut Report) {
    // Draining members count too: they hold replicas if the others are too few.
    let can_hold_replicas =
        |member: &&Member| is_live(member) && member.role == "member" && member.weight > 0;
    let holders = observed.members.iter().filter(can_hold_replicas).count();
    if holders <= 1 && observed.copies > 1 {
        let text = match observed.is_cut_off {
            true => "no other member is available; run `callring preflight` to check the network",
            false => {
                "no other member is available: new calls have no replica and end with this node; \
                 start another member (if it does not join, run `callring preflight` there)"
            }
        };
        report.critical("no_other_member", "", text.into());
    } else if holders < observed.copies {
        let copies = observed.copies;
        report.degraded(
            "too_few_members",
            "",
            format!(
                "`copies` is {copies}, but only {holders} members can hold calls; start another \
             member or lower `copies`"
            ),
        );
    }

    if observed.under_replicated > 0 {
        let calls = pluralize(observed.under_replicated, "call has", "calls have");
        report.degraded(
            "calls_under_replicated",
            "",
            format!(
                "{calls} fewer replicas than configured; do not stop a member until `callring \
             status --watch` shows no under-replicated calls"
            ),
        );
    }

    if observed.uncovered > 0 {
        let calls = pluralize(observed.uncovered, "call has", "calls have");
        report.degraded(
            "calls_uncovered",
            "",
            format!(
                "{calls} no up-to-date replica; run `callring safe-to-stop` before you stop a \
             member"
            ),
        );
    }

    if observed.sent_unreplicated > 0 {
        let messages = pluralize(observed.sent_unreplicated, "message", "messages");
        report.ok(
            "sent_unreplicated",
            "",
            format!("{messages} sent without a replica since the members started"),
        );
    }
}

/// Reports the members whose settings, users or version differ from this node's.
fn check_consistency(observed: &Observations<'_>, report: &mut Report) {
    let live = Vec::from_iter(observed.members.iter().filter(|member| is_live(member)));
    let Some(me) = live.iter().find(|member| member.name == observed.me) else {
        return;
    };

    // A member whose metadata has not arrived yet has an empty version.
    let with_metadata = || live.iter().filter(|member| !member.version.is_empty());
    let names_where = |differs: &dyn Fn(&Member) -> bool| -> String {
        let names: Vec<&str> = with_metadata()
            .filter(|member| differs(member))
            .map(|member| member.name.as_str())
            .collect();
        names.join(", ")
    };

    let other_config = names_where(&|member| {
        member.config_hash != me.config_hash && !observed.equal_settings.contains(&member.name)
    });
    if !other_config.is_empty() {
        report.degraded(
            "config_differs",
            "",
            format!(
                "{other_config}: configuration differs from {}; `callring members` lists the \
             settings that differ",
                me.name
            ),
        );
    }

    if !observed.different_users.is_empty() {
        let others = observed.different_users.join(", ");
        let me = observed.me;
        report.degraded(
            "users_differ",
            "",
            format!(
                "{others}: users or passwords differ from {me}, so authentication depends on the \
             node; install the same `users` file on all nodes, then run `callring reload` on \
             each"
            ),
        );
    }

    let other_version = names_where(&|member| member.version != me.version);
    if !other_version.is_empty() {
        report.ok(
            "version_differs",
            "",
            format!(
                "{other_version}: version differs from {} ({}); finish the upgrade",
                me.name, me.version
            ),
        );
    }
}

fn is_live(member: &Member) -> bool {
    matches!(member.state, State::Alive | State::Suspect)
}

/// Formats a count with its singular or plural noun.
pub(crate) fn pluralize(count: impl TryInto<u64>, singular: &str, plural: &str) -> String {
    let count = count.try_into().unwrap_or(u64::MAX);
    format!("{count} {}", if count == 1 { singular } else { plural })
}

#[cfg(test)]
mod tests {
    use callring_testkit::text::assert_starts_with;

    use super::State::{Alive, Down, Left, Suspect};
    use super::Verdict::{Critical, Degraded};
    use super::*;

    fn member(name: &str, state: State) -> Member {
        Member {
            name: name.into(),
            state,
            draining: false,
            role: "member".into(),
            zone: String::new(),
            site: String::new(),
            labels: Vec::new(),
            intake: None,
            weight: 100,
            incarnation: 1,
            cluster_addr: None,
            sip: Vec::new(),
            version: "1".into(),
            apps: None,
            config_hash: "a".into(),
            rtt_us: None,
            calls_owned: None,
            calls_replica: None,
            sip_in: None,
            sip_out: None,
            invites: None,
        }
    }

    /// The members `a`, `b` and `c`, of which `change` alters the last.
    fn three(change: fn(&mut Member)) -> [Member; 3] {
        let mut members = ["a", "b", "c"].map(|name| member(name, Alive));
        change(&mut members[2]);
        members
    }

    /// Diagnoses these members from `a`, with `change` applied to otherwise healthy observations.
    fn advise<'a>(members: &'a [Member], change: impl FnOnce(&mut Observations<'a>)) -> Diagnosis {
        let mut observed = Observations {
            me: "a",
            clustered: true,
            members,
            copies: 2,
            ..Observations::default()
        };
        change(&mut observed);
        summarize(diagnose(&observed))
    }

    type Diagnosis = (Verdict, Vec<String>);

    /// Checks the verdict, and the prefix of the only advice. An empty prefix expects no advice.
    #[track_caller]
    fn check((found, advice): Diagnosis, verdict: Verdict, prefix: &str) {
        assert_eq!(found, verdict, "{advice:?}");
        assert_eq!(advice.len(), usize::from(!prefix.is_empty()), "{advice:?}");
        assert!(advice.concat().starts_with(prefix), "{advice:?}");
    }

    /// Checks the severity and text of each finding in isolation.
    #[test]
    fn findings_about_members() {
        let third = |change| advise(&three(change), |_| {});
        check(third(|_| {}), Verdict::Ok, "");
        check(third(|c| c.state = Left), Verdict::Ok, "");
        check(third(|c| c.state = Down), Degraded, "c: down");
        check(third(|c| c.state = Suspect), Degraded, "c: missed a probe");
        let found = third(|c| c.config_hash = "b".into());
        check(found, Degraded, "c: configuration differs from a");
        let (mut all, equal) = (
            ["a", "b", "c"].map(|name| member(name, Alive)),
            ["c".into()],
        );
        all[2].config_hash = "b".into();
        let (verdict, _) = advise(&all, |seen| seen.equal_settings = &equal);
        assert_eq!(verdict, Verdict::Ok);
        let found = third(|c| c.version = "2".into());
        check(found, Verdict::Ok, "c: version differs from a (1)");
        check(third(|c| c.intake = Some(5)), Degraded, "c: in back-off");
        let found = third(|c| c.intake = Some(10));
        check(found, Verdict::Ok, "c: ramping up, and gets 10%");
        check(third(|c| c.intake = Some(0)), Verdict::Ok, "");
        check(third(|c| c.intake = Some(100)), Verdict::Ok, "");
        let found = advise(&[member("a", Alive), member("b", Left)], |_| {});
        check(found, Critical, "no other member is available");
        let found = advise(&[], |seen| seen.clustered = false);
        check(found, Verdict::Ok, "standalone");
    }

    #[test]
    fn findings_about_responsiveness_and_replication() {
        let (all, names) = (three(|_| {}), ["b".to_owned()]);
        let found = advise(&all, |seen| seen.store_pending = 5);
        let text = "recovery from the stores is in progress: 5 records";
        check(found, Verdict::Ok, text);
        let rotations = [("b".to_owned(), "the members".to_owned())];
        let found = advise(&all, |seen| seen.rotations = &rotations);
        check(found, Verdict::Ok, "a key rotation is in progress");
        let found = advise(&all, |seen| seen.unreachable = &names);
        check(found, Degraded, "b: alive but did not respond");
        let found = advise(&all, |seen| seen.silent = &names);
        check(found, Degraded, "b: not replying to a");
        let found = advise(&all, |seen| seen.unresponsive_shards = 1);
        let text = "unresponsive shards (worker threads) on a: 1";
        check(found, Critical, text);
        let text = "a can reach only half of the cluster or less: it is not ready";
        check(advise(&all, |seen| seen.is_cut_off = true), Critical, text);
        let text = "`copies` is 4, but only 3 members can hold calls";
        check(advise(&all, |seen| seen.copies = 4), Degraded, text);
        let found = advise(&all, |seen| seen.under_replicated = 1);
        check(found, Degraded, "1 call has fewer replicas");
        let found = advise(&all, |seen| seen.sent_unreplicated = 2);
        check(found, Verdict::Ok, "2 messages sent without a replica");
        // A minority takes over no calls by itself, so the operator needs instructions.
        let found = advise(&all, |seen| seen.in_minority = true);
        check(found, Critical, "a can reach only half of the cluster");
    }

    #[test]
    fn lossy_links_are_named_worst_first() {
        let link = |percent: u64| {
            let (member, ppm, is_heavy) = ("c".to_owned(), percent * 10_000, true);
            (
                "b".to_owned(),
                LinkLoss {
                    member,
                    ppm,
                    is_heavy,
                },
            )
        };
        let (all, links) = (three(|_| {}), Vec::from_iter((11..19).map(link)));
        let found = advise(&all, |seen| seen.lossy_links = &links[..2]);
        let text = "heavy packet loss from b to c (12%), b to c (11%): ";
        check(found, Degraded, text);
        let (_, advice) = advise(&all, |seen| seen.lossy_links = &links);
        assert!(advice[0].contains("(13%) and 2 more: "), "{advice:?}");
    }

    #[test]
    fn draining_is_ok_but_uncovered_calls_degrade() {
        let all = three(|c| (c.draining, c.calls_owned) = (true, Some(1)));
        let found = advise(&all, |_| {});
        check(found, Verdict::Ok, "c: draining (1 call left)");
        let (verdict, advice) = advise(&all, |seen| seen.uncovered = 2);
        assert_eq!(verdict, Degraded);
        assert_starts_with(&advice[0], "2 calls have no up-to-date replica");
    }

    #[test]
    fn cluster_that_accepts_no_call_is_critical() {
        let mut all = three(|c| c.state = Left);
        (all[0].draining, all[1].draining) = (true, true);
        let (verdict, advice) = advise(&all, |_| {});
        assert_eq!(verdict, Critical);
        assert_starts_with(&advice[0], "every member is draining");
    }

    #[test]
    fn worst_finding_decides_and_comes_first() {
        let members = [member("a", Alive), member("b", Down)];
        let (verdict, advice) = advise(&members, |seen| {
            (seen.copies, seen.sent_unreplicated) = (3, 1);
        });
        assert_eq!(verdict, Critical);
        let prefix: Vec<&str> = advice.iter().map(|text| &text[..6]).collect();
        assert_eq!(prefix, ["no oth", "b: dow", "1 mess"]);
    }

    #[test]
    fn revoked_node_is_reported_until_it_rejoins() {
        let names = ["c".to_owned()];
        let found = advise(&three(|c| c.state = Left), |seen| seen.revoked = &names);
        check(found, Verdict::Ok, "c: certificate revoked");
        let found = advise(&three(|_| {}), |seen| seen.revoked = &names);
        check(found, Verdict::Ok, "");
    }

    #[test]
    fn operator_is_not_advised_to_start_a_revoked_node() {
        let states = [("a", Alive), ("b", Down), ("c", Down), ("d", Alive)];
        let members = states.map(|(name, state)| member(name, state));
        let names = ["c".to_owned()];
        let (verdict, advice) = advise(&members, |seen| seen.revoked = &names);

        assert_eq!(verdict, Degraded);
        assert_starts_with(&advice[0], "b: down");
        assert!(advice[0].contains("systemctl start"), "{advice:?}");
        assert_starts_with(&advice[1], "c: down");
        assert!(!advice[1].contains("systemctl start"), "{advice:?}");
    }

    #[test]
    fn duplicate_name_is_critical_and_lists_both_addresses() {
        let addresses = [2, 7].map(|host| ([10, 0, 0, host], 7060).into());
        let duplicates = [DuplicateNodeName {
            name: "b".into(),
            addresses: addresses.into(),
        }];
        let found = advise(&three(|_| {}), |seen| seen.duplicate_names = &duplicates);
        let text = "two nodes run under the name b (seen at 10.0.0.2:7060 and 10.0.0.7:7060)";
        check(found, Critical, text);
    }
}
