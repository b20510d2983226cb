//! The keys of `[replication]`, except those of the store.

use callring_proto::app::MinorityPolicy;
use callring_proto::base::time::millis;
use callring_proto::cluster::policy::{AckPolicy, AlonePolicy, ReplicateFrom, Replication};
use callring_runtime::config_reader::keys::{
    Boolean, Choice, Key, Number, Reload, Sharing, declare_keys,
};
use serde_json::{Value, json};

use crate::config::{Config, keywords};

declare_keys! {
    pub(in crate::config) table "replication";

    /// The replication factor: the number of members that hold each call, including its owner
    /// ({range}). How many simultaneous failures a call survives also depends on `ack`. Default:
    /// {default}.
    // Beyond a handful, replicas only add cost.
    const COPIES: Key<Number> =
        Key::number("copies", 1..=7, || Replication::default().copies as u64).shared();

    /// The acknowledgements that the owner waits for before it sends a SIP message that depends on
    /// a change: "none", "one" (one replica), "all" (all live replicas), "site" (one replica in
    /// another site; needs `site` in `[node]`) or "disk" (one replica, and the stores of both
    /// nodes; needs `disk` or `redis`). Default: {default}.
    const ACK: Key<Choice<AckPolicy>> = Key::choice(
        "ack",
        &[
            ("none", AckPolicy::None),
            ("one", AckPolicy::One),
            ("site", AckPolicy::Site),
            ("all", AckPolicy::All),
            // The store's settings implement the wait for the disk.
            ("disk", AckPolicy::One),
        ],
        "one",
    )
    .sharing(Sharing::Derived(without_disk));

    /// The point from which a call is replicated. With "confirmed" it is the answer, and the caller
    /// gets a 500 if the owner fails during ringing. With "early" it is the INVITE, and the call
    /// continues to ring on another node. Default: "confirmed" if `kind` in `[app]` is "answer",
    /// otherwise "early".
    const WHEN: Key<Choice<ReplicateFrom>> =
        Key::choice("when", &keywords::WHEN, "confirmed")
            .shared()
            .reload(Reload::Rule);

    // Only `true` is supported, so the example leaves it out.
    const APP_DATA: Key<Boolean> = Key::boolean("app_data", true).listed_as_written();

    /// The minimum time that a node waits for a reply from a member before it continues without
    /// that member, in milliseconds ({range}). The actual timeout grows with the measured
    /// round-trip time. Default: {default}.
    // Below the range, scheduling delays look like failures. Above it, callers give up before the
    // takeover.
    const SILENCE_MS: Key<Number> = Key::number("silence_ms", 10..=10_000, || {
        millis(Replication::default().silence).into()
    })
    .shared();

    /// The handling of new calls while no other member is alive. "serve" accepts them without
    /// replicas, and "refuse" rejects them with 503. A standalone node must use "serve". Default:
    /// {default}.
    const ALONE: Key<Choice<AlonePolicy>> = Key::choice(
        "alone",
        &[
            ("serve", AlonePolicy::Serve),
            ("refuse", AlonePolicy::Refuse),
        ],
        "serve",
    )
    .shared();

    /// What a node does after it has lost the majority of three or more members. With "serve" it
    /// continues, after a pause of 10 s if it is alone. With "wait" it serves no SIP until it has a
    /// majority again, or the others are forgotten. "auto" is "serve" for a node that is bound to a
    /// virtual IP. Any other node waits, unless the ports of the others are closed. Default:
    /// {default}.
    const MINORITY: Key<Choice<MinorityPolicy>> = Key::choice(
        "minority",
        &[
            ("auto", MinorityPolicy::Auto),
            ("serve", MinorityPolicy::Serve),
            ("wait", MinorityPolicy::Wait),
        ],
        "auto",
    )
    .reload(Reload::Rule);
}

/// See [`super::Table::effective`].
pub(super) fn effective(key: &str, value: Value, config: &Config) -> Option<Value> {
    Some(match key {
        "when" => json!(keywords::when(config.replication.when)),
        _ => value,
    })
}

/// Replaces `ack = "disk"` by "one". Each member decides whether it also waits for its store.
fn without_disk(ack: &Value) -> Value {
    if ack == "disk" {
        json!("one")
    } else {
        ack.clone()
    }
}
