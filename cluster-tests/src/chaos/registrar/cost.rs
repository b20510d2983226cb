//! Measures the CPU time and memory of registrations from `/proc`. The figures cover all threads of
//! the node processes, user and system time, and any background work.

use std::collections::HashMap;
use std::fs;

use callring::admin::api::RegistrationsResponse;
use callring_proto::base::limits::{T1_X64, T4};

use super::{Report, Scenario, Size, number_after};
use crate::register_load::{RegisterAction, RegisterBatch, user};
use crate::util::memory_kib;

impl Scenario<'_> {
    fn sum(&self, of_process: impl Fn(u32) -> Option<usize>) -> usize {
        let of_node = |at| of_process(self.cluster.node(at).pid()).expect("/proc lists the node");
        self.cluster.running().into_iter().map(of_node).sum()
    }

    fn cpu_ns(&self) -> usize {
        self.sum(|pid| {
            let threads = fs::read_dir(format!("/proc/{pid}/task")).ok()?.flatten();
            let texts =
                threads.flat_map(|thread| fs::read_to_string(thread.path().join("schedstat")));
            texts.map(|text| number_after(&text, "")).sum()
        })
    }

    fn resident_bytes(&self) -> usize {
        self.sum(|pid| Some(memory_kib(pid, "RssAnon")? as usize * 1_024))
    }

    fn measure(&mut self, what: &str, batch: &RegisterBatch) {
        let counts = |scenario: &Self| {
            let counts = scenario.metrics(["replication_batch_records_sum", "relayed_total"]);
            counts.expect("nodes have metrics")
        };
        let (before, started) = (counts(self), self.cpu_ns());
        self.run(what, batch, |_| {});
        let each = ((self.cpu_ns() - started) / batch.phones.len()).max(1);
        let after = counts(self);
        self.report.note(format!(
            "=> {what}: {each} ns each, {} per core and second; {} records, {} relayed",
            1_000_000_000 / each,
            after[0] - before[0],
            after[1] - before[1],
        ));
    }

    /// Returns the user agents that the nodes list (at most 10,000), each with the node that owns
    /// its address-of-record.
    fn owners(&self) -> Vec<(usize, usize)> {
        let mut owners = HashMap::new();
        let listed = self.cluster.admin(0).get("/v1/registrations?limit=10000");
        let listed: RegistrationsResponse = listed.expect("a node lists users");
        for one in listed.registrations {
            let owner = self.cluster.by_name(&one.owner);
            owners.extend(owner.map(|owner| (one.aor, owner)));
        }
        let owner = |phone| {
            Some((
                phone,
                *owners.get(&format!("sip:{}@example.com", user(phone)))?,
            ))
        };
        (0..self.size.phones).filter_map(owner).collect()
    }
}

/// Measures the CPU time of new, changed and refreshed bindings with a replication factor of 2.
pub fn cpu(size: &Size) -> Report {
    let mut scenario = Scenario::start(size, 2);
    let challenged = |batch| RegisterBatch {
        fresh: true,
        ..batch
    };
    scenario.measure(
        "first registration with its 401",
        &scenario.batch(RegisterAction::Change),
    );
    let batch = challenged(scenario.batch(RegisterAction::Refresh));
    scenario.measure("refresh with its 401", &batch);
    scenario.measure("changed binding", &scenario.batch(RegisterAction::Change));
    let owners = scenario.owners();
    for (what, shift) in [("refresh at the owner", 0), ("refresh by another", 1)] {
        let phones = owners.iter().map(|(phone, owner)| (*phone, owner + shift));
        let batch = scenario.batch_of(RegisterAction::Refresh, phones.collect());
        // The first REGISTER through a different node changes the binding and fetches a fresh
        // nonce.
        scenario.run("moved", &challenged(batch.clone()), |_| {});
        scenario.measure(what, &batch);
    }
    scenario.finish()
}

/// Measures resident memory per user. A replication factor of 1 gives the owner's cost, and the
/// increase at 2 gives a replica's.
pub fn memory(size: &Size) -> Report {
    let mut report = Report::default();
    let [one, two] = [1, 2].map(|copies| {
        let mut scenario = Scenario::start(size, copies);
        scenario.report = std::mem::take(&mut report);
        let before = scenario.resident_bytes();
        scenario.run_all(&format!("copies = {copies}"), RegisterAction::Change);
        if size.strict {
            // Let the promises from record creation expire.
            std::thread::sleep(T1_X64 + T4);
        }
        let grown = scenario.resident_bytes().saturating_sub(before);
        report = scenario.finish();
        grown / size.phones
    });
    let replica = two.saturating_sub(one);
    report.note(format!("=> bytes per user: owner {one}, replica {replica}"));
    report
}
