//! The keys of `[cluster]`.

use callring_runtime::config_reader::keys::{Choice, Key, Text, Texts, declare_keys};
use callring_runtime::node::MembershipPreset;
use serde_json::{Value, json};

use crate::config::Config;

declare_keys! {
    pub(in crate::config) table "cluster";

    /// The UDP address for traffic between nodes, as IP or IP:PORT. Set it if the first SIP
    /// listener is on a shared or a public address. Default: the IP address of the first SIP
    /// listener that is not on the address of `[virtual_ip]`, port 7060. If there is none, or it
    /// is a wildcard or `self`: the seed that is an address of this host, or else this
    /// host's address on the network of a seed. Only seeds that are IP addresses count.
    const LISTEN: Key<Text> = Key::text("listen", None)
        .variable("CALLRING_CLUSTER_LISTEN")
        .flag("--cluster-listen")
        .example(r#""10.0.0.1:7060""#);

    /// The IP:PORT at which other nodes reach this one. Required behind NAT, or if `listen` is
    /// `0.0.0.0` or `[::]`. Default: the address in `listen`.
    const ADVERTISE: Key<Text> = Key::text("advertise", None)
        .variable("CALLRING_CLUSTER_ADVERTISE")
        .flag("--cluster-advertise")
        .example(r#""10.0.0.1:7060""#);

    /// The cluster addresses of other nodes, as HOST:PORT, or as HOST for port 7060. One reachable
    /// seed is enough to join. The list may include this node, so all nodes can use the same list.
    /// Default: none.
    const SEEDS: Key<Texts> = Key::texts("seeds")
        .variable("CALLRING_SEED")
        .flag("--seed")
        .example(r#"["10.0.0.2:7060", "10.0.0.3:7060"]"#);

    /// The directory with ca.pem, cluster.key, NAME.pem and NAME.key, where NAME is the node's
    /// name. `callring pki` creates these files. Required in a cluster.
    const PKI: Key<Text> = Key::text("pki", None)
        .variable("CALLRING_PKI")
        .flag("--pki")
        .example(r#""/etc/callring/pki""#);

    /// The failure detection preset, which sets how soon a failed node is declared down: "local"
    /// (one host, for tests; about 2 seconds), "lan" (5 to 8 seconds) or "wan" (several sites; 16
    /// to 30 seconds). Calls usually fail over without waiting for this. Use the same value on
    /// every node. Default: {default}.
    const MEMBERSHIP: Key<Choice<MembershipPreset>> = Key::choice(
        "membership",
        &[
            ("local", MembershipPreset::Local),
            ("lan", MembershipPreset::Lan),
            ("wan", MembershipPreset::Wan),
        ],
        "lan",
    )
    .variable("CALLRING_MEMBERSHIP")
    .flag("--membership")
    .shared();
}

/// See [`super::Table::effective`].
pub(super) fn effective(key: &str, value: Value, config: &Config) -> Option<Value> {
    let cluster = config.cluster.as_ref()?;
    Some(match key {
        "listen" => json!(cluster.listen),
        "advertise" => json!(cluster.advertise),
        "seeds" => json!(cluster.seeds),
        _ => value,
    })
}
