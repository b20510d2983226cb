//! The keys of `[node]`.

use callring_proto::cluster::view::Role;
use callring_runtime::config_reader::keys::{
    Boolean, Choice, Key, Number, Reload, Text, Texts, declare_keys,
};

/// The maximum number of shards of a node. More threads than cores bring no benefit.
const SHARDS_MAX: u16 = 128;

declare_keys! {
    pub(in crate::config) table "node";

    /// The node's name. It is one lower-case DNS label of at most 63 characters, and must be the
    /// first DNS name in the node's certificate. Default: the name of the only node whose
    /// certificate and key are in `pki`, or else the host name; without `pki`, {default}.
    const NAME: Key<Text> = Key::text("name", Some("standalone"))
        .variable("CALLRING_NAME")
        .flag("--name")
        .example(r#""sip-1""#);

    /// The node's failure domain, such as a rack. Replicas are placed in other zones first. The
    /// name has at most 63 printable ASCII characters and no spaces. Default: none.
    const ZONE: Key<Text> = Key::text("zone", Some(""))
        .variable("CALLRING_ZONE")
        .flag("--zone")
        .example(r#""rack-a""#);

    /// The node's site, such as a data centre, named like a zone. One replica of each call is
    /// placed in another site than its owner. Default: none.
    const SITE: Key<Text> = Key::text("site", None)
        .listed_as_written()
        .example(r#""west""#);

    /// Up to 16 labels, named like zones. A route can select members by `label`. Default: none.
    const LABELS: Key<Texts> = Key::texts("labels")
        .listed_as_written()
        .example(r#"["recorder"]"#);

    /// If true, the node holds replicas and takes calls over, but accepts new calls only while no
    /// other member does. Default: {default}.
    const STANDBY: Key<Boolean> = Key::boolean("standby", false).listed_as_written();

    /// The time after the node starts during which forwarding nodes raise its share of new calls,
    /// in seconds ({range}). Default: {default}.
    const RAMP_UP_S: Key<Number> = Key::number("ramp_up_s", 0..=3_600, || 0).listed_as_written();

    /// If true, and the node itself rejects most of its new calls with a 5xx, other nodes cut its
    /// share of new calls to 5% for 30 seconds. Default: {default}.
    const BACK_OFF: Key<Boolean> = Key::boolean("back_off", true).listed_as_written();

    /// The node's role. A "member" owns calls and holds replicas. An "edge" node does neither: it
    /// forwards requests to members and sends their responses from its own address. Default:
    /// {default}.
    const ROLE: Key<Choice<Role>> = Key::choice(
        "role",
        &[("member", Role::Member), ("edge", Role::Edge)],
        "member",
    )
    .variable("CALLRING_ROLE")
    .flag("--role");

    /// The node's relative share of the hash ring, and so of the replicas ({range}). With 0 it
    /// holds no replicas. Default: {default}.
    // The size of the hash ring grows with the members' weights.
    const WEIGHT: Key<Number> = Key::number("weight", 0..=1_000, || 100);

    /// The number of shards, which are the worker threads that run calls ({range}). Default: one
    /// per CPU core.
    const SHARDS: Key<Number> =
        Key::number("shards", 1..=SHARDS_MAX as u64, || shards_per_core().into())
            .variable("CALLRING_SHARDS")
            .flag("--shards")
            .example("4");

    /// The maximum time for handing calls over after SIGTERM or `callring leave`, in seconds
    /// ({range}). The node then leaves, and other members take over the remaining calls. A second
    /// signal stops it immediately. systemd's `TimeoutStopSec` must be at least 8 seconds longer.
    /// It also limits the wait for audio streams and conference rooms, which is 300 seconds if this
    /// is not set. Default: {default}.
    const STOP_TIMEOUT_S: Key<Number> = Key::number("stop_timeout_s", 1..=3_600, || 10);

    /// The log level: "error", "warn", "info", "debug", "trace", "off", or a comma-separated list
    /// of `TARGET=LEVEL`. Default: {default}.
    const LOG_LEVEL: Key<Text> = Key::text("log_level", Some("info")).reload(Reload::Always);
}

/// Returns the default number of shards: one for each core, up to the limit.
pub(in crate::config) fn shards_per_core() -> u16 {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    u16::try_from(cores).unwrap_or(u16::MAX).min(SHARDS_MAX)
}
