//! The model configurations to check. The first letter of a name gives its group:
//!
//! - A: the draft protocol.
//! - B: the protocol as specified ("kept").
//! - C: the protocol with one rule disabled.
//! - D: more faults than the protocol tolerates.
//! - E: early adoption.
//! - F: one INVITE that reaches two members.
//! - G: links that fail between members that a witness still reaches.
//! - H: known gaps in the rules, and their remedies.
//! - M: members with mixed versions of an application.
//! - N, NW and NX: named records.
//! - P: a call across a partition and its heal.
//! - Q: the hosts of a queue.
//! - R: recovery from stores.
//! - S: call setup.
//! - U: a first record whose owner is unplugged.
//! - W and X: random walks of B and C with all events enabled.

pub(crate) mod expected;
mod healing;
mod named;
mod ownership;
mod stall;
mod submodels;
pub(crate) mod table;

use self::table::{Configuration, Table};

/// Returns all configurations.
pub(crate) fn all() -> Vec<Configuration> {
    let mut table = Table::default();
    for add in [
        ownership::draft,
        ownership::specified,
        healing::specified,
        ownership::without_one,
        healing::without_one,
        ownership::over_budget,
        ownership::known_gaps,
        submodels::setups,
        named::specified,
        named::duties,
        named::drafts,
        named::without_one,
        named::walks,
        named::walks_without_one,
        ownership::walks,
        healing::walks,
        ownership::walks_without_one,
        submodels::duplicate_invites,
        stall::specified,
        stall::without_one,
        stall::walks,
        submodels::recoveries,
        submodels::early_adoptions,
        submodels::indirect_paths,
        submodels::first_records,
        submodels::stepping_aside,
        submodels::stream_hosts,
        submodels::room_hosts,
        submodels::queue_hosts,
        submodels::divergences,
        submodels::mixed_versions,
    ] {
        add(&mut table);
    }

    table.0
}
