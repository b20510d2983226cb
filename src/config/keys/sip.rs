//! The keys of `[sip]`.

use callring_proto::app::Apps;
use callring_proto::cluster::policy::MergedPolicy;
use callring_proto::sip::dialog::session_timer::MIN_SE;
use callring_runtime::config_reader::keys::{
    Choice, CodePoint, Custom, Key, Number, Reload, declare_keys,
};
use callring_runtime::node::SipLimits;

declare_keys! {
    pub(in crate::config) table "sip";

    /// The handling of merged requests, where one forked request arrives by two paths (RFC 3261,
    /// 8.2.2.2). "reject" responds to the later one with 482, and "accept" treats both as calls.
    /// Default: {default}.
    const MERGED: Key<Choice<MergedPolicy>> = Key::choice(
        "merged",
        &[
            ("reject", MergedPolicy::Reject),
            ("accept", MergedPolicy::Accept),
        ],
        "reject",
    )
    .shared();

    /// The session timer interval (RFC 4028), in seconds ({range}, or 0). It clears dead calls,
    /// which would otherwise occupy a trunk's channels indefinitely. An endpoint that does not
    /// support session timers gets an UPDATE or re-INVITE after half the interval. With 0, session
    /// timers are used only if an endpoint requests them. Default: {default}.
    const SESSION_EXPIRES_S: Key<Number> =
        Key::number("session_expires_s", MIN_SE as u64..=86_400, || {
            Apps::SESSION_EXPIRES_S.into()
        })
        .reload(Reload::Rule)
        .shared();

    /// The minimum time that a call waits for a registered endpoint whose connection has closed, in
    /// seconds ({range}). The node then queries an endpoint that has registered in its place (same
    /// Contact or `+sip.instance`). If that endpoint has restarted and lost the call, the other
    /// party gets a BYE. Default: {default}.
    // A call stops trying to reach its endpoint after three minutes in any case.
    const FLOW_WAIT_S: Key<Number> =
        Key::number("flow_wait_s", 1..=150, || Apps::FLOW_WAIT.as_secs()).reload(Reload::Rule);

    /// The number of connections that a draining node closes per second, so that endpoints
    /// reconnect to another node ({range}). It starts after 5 seconds, to let a load balancer
    /// notice the drain, and closes a connection only when no request is pending on it.
    /// `stop_timeout_s` must allow for this: 10,000 connections take 50 seconds at the default
    /// rate. The same rate applies to resetting the connections of a failed machine. Default:
    /// {default}.
    const MOVE_RATE: Key<Number> = Key::number("move_rate", 1..=100_000, || {
        SipLimits::default().move_rate.into()
    });

    /// The server certificates for TLS and WSS listeners. Each entry names the PEM files of a full
    /// chain (`cert`) and its key (`key`), or is a string PATH that stands for PATH.pem and
    /// PATH.key. The node presents the certificate that matches the client's SNI name, otherwise
    /// the one that matches the listener's advertised host, otherwise the first. Required if there
    /// is such a listener. See docs/registrar.md.
    const CERTIFICATES: Key<Custom> = Key::custom("certificates")
        .reload(Reload::UnlessListenersChange)
        .example(
            r#"[{ cert = "/etc/callring/fullchain.pem", key = "/etc/callring/privkey.pem" }]"#,
        );

    /// The DSCP of all SIP packets that the node sends, over every transport: a number (0 to 63) or
    /// a name ("cs0" to "cs7", "af11" to "af43", "ef", "va", "le" or "be"). Signalling usually gets
    /// "cs3" or "cs5". Traffic between nodes is not marked. Default: none.
    const DSCP: Key<CodePoint> = Key::dscp("dscp").example(r#""cs3""#);
}
