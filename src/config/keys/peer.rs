//! The keys of `[[peer]]`.

use callring_apps::media_commands::MediaProfile;
use callring_runtime::config_reader::keys::{
    Boolean, Choice, Key, NoDefault, Number, Reload, Sharing, Text, Texts, declare_keys,
};

/// The largest UDP payload.
const UDP_PAYLOAD_MAX: u64 = 65_507;
/// The values of `media_profile`.
const MEDIA_PROFILES: [(&str, Option<MediaProfile>); 3] = [
    ("any", None),
    ("rtp", Some(MediaProfile::Rtp)),
    ("srtp", Some(MediaProfile::Srtp)),
];

declare_keys! {
    pub(in crate::config) table "peer" with reload(Reload::Rule), listed_as_written();

    /// The peer's unique name in routes, metrics and `callring peers` (1 to 64 characters).
    /// Required.
    const NAME: Key<Text> = Key::text("name", None).shared().example(r#""carrier""#);

    /// The peer's networks, IP addresses, ranges (`192.0.2.1-192.0.2.9`) or host names. Calls from
    /// and to these addresses belong to the peer. A host name matches every address that its SRV
    /// and address records have returned in the last hour. Prefer networks if the carrier publishes
    /// them, because DNS may return only some of its addresses. Required unless `tls_names`, `user`
    /// or `registered` identifies the peer.
    const SOURCES: Key<Texts> =
        Key::texts("sources").shared().example(r#"["192.0.2.0/24", "2001:db8::/32"]"#);

    /// The maximum number of concurrent calls with the peer, cluster-wide and in both directions
    /// together ({range}). At the limit, an inbound call gets 503 with `Reason: Q.850;cause=34`,
    /// and an outbound call skips to the next target. Members exchange their counts about every
    /// half second (less often with dozens of members), so a burst on several members can exceed
    /// the limit. Default: no limit.
    const MAX_CALLS: Key<Number<NoDefault>> =
        Key::optional_number("max_calls", 1..=1_000_000).shared().example("30");

    /// The maximum number of new calls per second with the peer, cluster-wide and in both
    /// directions together ({range}). At the limit, an inbound call gets 503 with Retry-After, and
    /// an outbound call skips to the next target. Members divide the rate by demand. It is accurate
    /// to about one call under steady traffic; for a second or two after traffic moves to other
    /// members, each of them may admit the full rate. Default: no limit.
    const MAX_CPS: Key<Number<NoDefault>> =
        Key::optional_number("max_cps", 1..=10_000).shared().example("10");

    /// The destinations of OPTIONS pings (at most 32): IP addresses with an optional port, or SIP
    /// URIs. For a host name, up to eight of its addresses are pinged. A URI can select the
    /// transport, as in `sip:sip.example.com;transport=tls`, which needs a listener of that
    /// transport on this node or an edge node. Over TLS, the peer's certificate must match the host
    /// name and be signed by a CA that the system trusts, or that is in the file named by
    /// `SSL_CERT_FILE`. Default: the host in `register`, and the route targets that are in
    /// `sources`.
    const ADDRESS: Key<Texts> = Key::texts("address")
        .shared()
        .example(r#"["192.0.2.10", "192.0.2.11:5080", "sip:sip.example.com"]"#);

    /// The proxy through which INVITE, MESSAGE, REGISTER and OPTIONS reach the peer: an IP address
    /// with an optional port, or a SIP URI, which also selects the transport. The Request-URI still
    /// names the peer. The proxy's addresses count as the peer's own. Default: none.
    const OUTBOUND_PROXY: Key<Text> =
        Key::text("outbound_proxy", None).shared().example(r#""sip:proxy.example.com""#);

    /// The interval between OPTIONS pings, in seconds ({range}, or 0 for no pings). One member
    /// sends them for the cluster. An address is down when it responds with 503 or misses three
    /// pings in a row, which takes 12 seconds, or three intervals if that is shorter. All members
    /// then skip it until it responds again. Default: 1 for the servers of a route with `on_lost =
    /// "redial"` and for a PBX with several servers, and otherwise 0.
    const OPTIONS_INTERVAL_S: Key<Number<NoDefault>> =
        Key::optional_number("options_interval_s", 1..=3_600).shared().example("30");

    /// The names of which the peer's TLS client certificate must match one. The listener needs
    /// `clients`. If `sources` is also set, both must match; otherwise the peer may connect from
    /// any address. Default: none.
    const TLS_NAMES: Key<Texts> = Key::texts("tls_names").shared().example(r#"["*.example.com"]"#);

    /// The host by which the peer knows this cluster, if the listeners advertise several. It must
    /// be the host in a listener's `advertise`. Requests to the peer leave from that listener.
    /// Default: none, so they leave from the virtual IP if there is one.
    const IDENTITY: Key<Text> =
        Key::text("identity", None).sharing(Sharing::Address).example(r#""sip.example.com""#);

    /// The user name for digest challenges from the peer or its proxy (401, 407), on INVITE, BYE
    /// and all other requests. The credentials are sent only to addresses in `sources` and
    /// `address`. Default: none, so challenges are forwarded to the caller.
    const LOGIN: Key<Text> = Key::text("login", None).shared().example(r#""trunk""#);

    /// The address of record to register with the peer. One member registers for the cluster, and
    /// another takes over if it fails. `callring duties` shows the state of the registration.
    /// Default: no registration.
    const REGISTER: Key<Text> =
        Key::text("register", None).shared().example(r#""sip:acct@carrier.example""#);

    /// The registration interval to request, in seconds ({range}). The peer may grant less.
    /// Default: {default}.
    const REGISTER_EXPIRES_S: Key<Number> =
        Key::number("register_expires_s", 1..=86_400, || 600).shared();

    /// A file (mode 0600) with the password for `login` on one line. Spaces around it are ignored.
    /// `callring reload` reads it again. Required with `login`.
    const PASSWORD_FILE: Key<Text> = Key::text("password_file", None)
        .sharing(Sharing::Local)
        .example(r#""/etc/callring/carrier""#);

    /// The `[registrar]` user that the peer must authenticate as, such as "trunk@example.com", or
    /// "trunk" for the first domain. If `sources` is also set, both must match; otherwise the peer
    /// may call from any address. Default: none.
    const USER: Key<Text> = Key::text("user", None).shared().example(r#""trunk""#);

    /// If true, the peer matches every authenticated user, whether or not the user has a current
    /// registration. Default: {default}.
    const REGISTERED: Key<Boolean> = Key::boolean("registered", false).shared();

    /// If true, the node accepts identity headers from the peer (P-Asserted-Identity, Diversion,
    /// History-Info and similar), and sends them to it even if the caller requests privacy (RFC
    /// 3325). Use it for your own PBX or carrier. Default: {default}.
    const TRUSTED: Key<Boolean> = Key::boolean("trusted", false).shared();

    /// The size above which an INVITE or in-dialog request to the peer, with its credentials, is
    /// sent over TCP instead of UDP, in bytes ({range}; RFC 3261 specifies 1300). It needs a TCP
    /// listener, and the node falls back to UDP if it cannot connect. Default: the node always uses
    /// the target's transport.
    const UDP_MAX: Key<Number<NoDefault>> =
        Key::optional_number("udp_max", 1..=UDP_PAYLOAD_MAX).shared().example("1300");

    /// The option tags that the peer's INVITEs may list in Require, with multipart bodies, when
    /// callring answers the call itself. Other unsupported tags get 420. "b2bua" forwards all such
    /// tags to the callee instead. Default: none.
    const ACCEPT: Key<Texts> = Key::texts("accept").shared().example(r#"["siprec"]"#);

    /// Whether the Allow header in messages to the peer lists REFER. Set it to false for Microsoft
    /// Teams, which then performs transfers itself. A REFER that the peer sends anyway is still
    /// handled. Default: {default}.
    const ADVERTISE_REFER: Key<Boolean> = Key::boolean("advertise_refer", true).shared();

    /// What happens to the peer's REFERs and 3xx responses. "pass" forwards them to the other
    /// party. With "execute", callring routes the target as if this peer had dialled it, and
    /// connects the other party to it. See docs/routing.md. Default: they are executed between
    /// one of the registrar's phones and a party with other rights, such as a trunk, and otherwise
    /// forwarded.
    const TRANSFERS: Key<Text> = Key::text("transfers", None).shared().example(r#""execute""#);

    /// The media that the peer requires: "rtp", or "srtp" with keys in the SDP. A `[[media]]`
    /// server converts for the other party. With "any", the peer is offered what the caller has
    /// offered. See docs/media.md. Default: {default}.
    const MEDIA_PROFILE: Key<Choice<Option<MediaProfile>>> =
        Key::choice("media_profile", &MEDIA_PROFILES, "any").shared();

    /// For a PBX behind NAT, the networks that reach it at its own address (Asterisk's
    /// `local_net`). Default: none.
    const LOCAL_NETWORKS: Key<Texts> =
        Key::texts("local_networks").shared().example(r#"["10.0.0.0/24"]"#);

    /// The IP address that replaces a server's own in SDP for recipients outside `local_networks`.
    /// Give one for all servers, or one for each IP address in `address`. Default: SDP is not
    /// changed.
    const EXTERNAL_MEDIA_ADDRESS: Key<Texts> =
        Key::texts("external_media_address").shared().example(r#"["198.51.100.50"]"#);

    /// The users whose requests over TCP or TLS reach the PBX over the same transport instead of
    /// UDP (at most 1000). A final `*` matches any rest. Default: none.
    const KEEP_TRANSPORT: Key<Texts> =
        Key::texts("keep_transport").shared().example(r#"["203", "4*"]"#);

    /// The name in the certificates of the peer's servers, and the port at which they accept TLS.
    /// `keep_transport` needs it for TLS. Default: those of the target.
    const TLS_SERVER: Key<Text> =
        Key::text("tls_server", None).shared().example(r#""pbx.example.com:5061""#);

    /// The source check for the peer's in-dialog requests. With "source", a request from a new
    /// address is accepted only if the previous address no longer responds. With "none", it is
    /// accepted from any address. Default: it is accepted from any of the peer's addresses.
    const PIN: Key<Text> = Key::text("pin", None).shared().example(r#""source""#);

    /// The members that open TCP or TLS connections to the peer: "any", or "one" for a peer that
    /// allows only one connection. The other members then send through that member. Only the holder
    /// connects from a virtual IP in either case. Default: {default}.
    const CONNECT: Key<Text> = Key::text("connect", Some("any")).shared();
}
