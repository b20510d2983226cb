//! The keys of `[limits]`.

use callring_proto::base::limits::SIP_MESSAGE_BYTES_MAX;
use callring_proto::base::quota::Quotas;
use callring_proto::cluster::policy::Replication;
use callring_runtime::config_reader::keys::{Key, NoDefault, Number, Reload, Texts, declare_keys};
use callring_runtime::node::SipLimits;
use callring_runtime::util::memory_limit;

/// The largest connection limit, which is more than one machine has memory for.
const CONNECTIONS_MAX: u64 = 1_000_000;
/// The largest quota of calls.
const CALLS_MAX: u64 = 100_000_000;

declare_keys! {
    pub(in crate::config) table "limits";

    /// The maximum number of TCP, TLS and WebSocket connections ({range}). At the limit, the node
    /// closes the oldest connection without a call or registration, or else the new one. Default:
    /// {default}.
    const CONNECTIONS: Key<Number> = Key::number("connections", 1..=CONNECTIONS_MAX, || {
        SipLimits::default().connections as u64
    })
    .reload(Reload::Always);

    /// The maximum number of connections from one source that have not yet carried a call
    /// ({range}). Further connections wait. Default: {default}.
    const CONNECTIONS_PER_SOURCE: Key<Number> =
        Key::number("connections_per_source", 1..=CONNECTIONS_MAX, || {
            SipLimits::default().connections_per_source as u64
        })
        .reload(Reload::Always);

    /// The maximum number of concurrent calls ({range}). Further calls get 503, and established
    /// calls continue. Default: as many as `memory_mb` allows.
    const CALLS: Key<Number<NoDefault>> = Key::optional_number("calls", 1..=CALLS_MAX)
        .reload(Reload::Rule)
        .example("100000");

    /// The maximum number of concurrent calls from one source that is not a peer ({range}). Further
    /// calls get 503. Loopback is exempt unless this is set explicitly. Default: {default}.
    const CALLS_PER_SOURCE: Key<Number> = Key::number("calls_per_source", 1..=CALLS_MAX, || {
        Quotas::CALLS_PER_SOURCE.into()
    })
    .reload(Reload::Rule);

    /// The maximum number of calls that have no leg but are kept for a timer or an undelivered
    /// event ({range}). At the limit, new calls to applications that keep such calls get 503.
    /// Default: {default}.
    const LEGLESS_CALLS: Key<Number> = Key::number("legless_calls", 1..=CALLS_MAX, || {
        Quotas::default().legless_calls.into()
    })
    .reload(Reload::Rule);

    /// The maximum size of an SDP body, in bytes ({range}). A request with a larger one gets 413.
    /// Default: {default}.
    const SDP_BYTES: Key<Number> =
        Key::number("sdp_bytes", 256..=SIP_MESSAGE_BYTES_MAX as u64, || {
            Quotas::default().sdp_bytes as u64
        })
        .reload(Reload::Rule);

    /// The memory budget of the process, in MiB ({range}). As usage approaches it, new calls get
    /// 503, starting with the sources that use the most. Default: 80% of the memory of the machine
    /// or cgroup.
    const MEMORY_MB: Key<Number> = Key::number("memory_mb", 32..=16_000_000, || {
        memory_limit::default_budget() >> 20
    })
    .reload(Reload::Rule)
    .example("4096");

    /// The duration of an automatic ban, in seconds ({range}; 0 disables automatic bans). All
    /// members ignore a source that has had 200 requests per second rejected for 3 seconds. Peers
    /// are exempt, and so is loopback unless this is set explicitly. A login is blocked for the
    /// same time after 20 wrong passwords in a minute. Default: {default}.
    const BAN_S: Key<Number> =
        Key::number("ban_s", 0..=86_400, || Quotas::BAN.as_secs()).reload(Reload::Rule);

    /// The requests per second ({range}) that one source may send on routes with `auth = "server"`.
    /// A burst may last 30 seconds. The phones of an office share its address. Default: {default}.
    const UNVERIFIED_PER_S: Key<Number> = Key::number("unverified_per_s", 1..=1_000_000, || {
        Quotas::default().unverified_per_s.into()
    })
    .reload(Reload::Rule);

    /// The maximum number of concurrent calls with the same Call-ID ({range}). Further calls get
    /// 503. Default: {default}.
    // A higher limit would protect nothing.
    const CALLS_PER_POSITION: Key<Number> = Key::number("calls_per_position", 1..=65_536, || {
        Replication::default().calls_per_position.into()
    })
    .shared();

    /// User-Agent substrings that identify SIP scanners (case-insensitive, at least 3 characters
    /// each). The node silently drops matching out-of-dialog requests, unless a peer sends them.
    /// Default: none.
    const SCANNERS: Key<Texts> = Key::texts("scanners")
        .reload(Reload::Rule)
        .listed_as_written()
        .example(r#"["friendly-scanner", "sipvicious", "sipcli"]"#);
}
