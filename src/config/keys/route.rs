//! The keys of `[[route]]`.

use callring_apps::routing::{Balance, Redirects};
use callring_runtime::config_reader::keys::{
    Boolean, Choice, Custom, Key, NoDefault, Number, Numbers, Reload, Text, Texts, declare_keys,
};

/// The longest ringing time: one hour, to allow for call queues.
const RING_S_MAX: u64 = 3_600;

/// With `balance = "hash"`, the lookup of the route orders the targets by `hash_on`, and they are
/// then tried in that order.
pub(in crate::config) const HASH: &str = "hash";
const BALANCES: [(&str, Balance); 4] = [
    ("order", Balance::Order),
    ("round_robin", Balance::RoundRobin),
    ("least_calls", Balance::LeastCalls),
    (HASH, Balance::Order),
];
/// The values of `on_lost`, each with whether the call is redialled.
const REDIALS: [(&str, bool); 2] = [("hangup", false), ("redial", true)];
/// The values of `media`, each with whether all calls are relayed.
const RELAYS: [(&str, bool); 3] = [("auto", false), ("direct", false), ("relay", true)];
const REDIRECT_POLICIES: [(&str, Redirects); 2] =
    [("pass", Redirects::Pass), ("follow", Redirects::Follow)];
/// The values of `auth`, each with whether the route's servers authenticate the sender.
const SERVER_AUTHENTICATES: [(&str, bool); 2] = [("callring", false), ("server", true)];

declare_keys! {
    pub(in crate::config) table "route" with reload(Reload::Rule), shared(), listed_as_written();

    /// The label that a member must have in its `labels` to accept matching calls. If no such
    /// member is alive, the calls get 503. Default: any member.
    const LABEL: Key<Text> = Key::text("label", None).example(r#""recorder""#);

    /// The name of a header. Calls with the same value in it start on the same member. For From and
    /// To, only the user part is compared. Default: none.
    const AFFINITY: Key<Text> = Key::text("affinity", None).example(r#""X-Conference""#);

    /// The conditions, which must all match. `uri` (the Request-URI), `to` and `from` are regular
    /// expressions on URIs. `header` has the form "Name: pattern". `peer` is the name of the
    /// calling peer, and `app` that of an application that dials a number. `method` is a method or
    /// a list. "b2bua" can have "INVITE", "MESSAGE", "REGISTER", "SUBSCRIBE", "NOTIFY", "PUBLISH"
    /// and "OPTIONS". It has the first two by default, or only "INVITE" on a route to a trunk.
    /// "answer" has "INVITE" and "SUBSCRIBE". Default: every request with a default method.
    const MATCH: Key<Custom> =
        Key::custom("match").example(r#"{ to = "^sip:\\+49(\\d+)@", peer = "carrier" }"#);

    /// The route's name in `callring route test` and in CDRs: up to 63 characters, and not only
    /// digits. Default: the route's number in the file, counted from 1.
    const NAME: Key<Text> = Key::text("name", None).example(r#""inbound""#);

    /// The targets of "b2bua". The next one is tried after a timeout or a 3xx, 408, 430, 480 or
    /// 5xx. `$1` is the first capture group of the first pattern, in the order `uri`, `to`, `from`,
    /// `header`. Append `;transport=tcp` or `;transport=tls` to select a transport. "registered"
    /// rings all phones of the user in the Request-URI; `registered:alice` and
    /// `registered:$1@example.com` select a specific user. Required for "b2bua" unless `url` is
    /// set.
    const TO: Key<Texts> =
        Key::texts("to").example(r#"["sip:$1@192.0.2.10", "sip:$1@192.0.2.11:5080"]"#);

    /// The From header of the outbound INVITE, as a URI with an optional display name. It can use
    /// `$1` as in `to`, `${from.1}` for a group of the `from` pattern, `${from.user}` and
    /// `${from.name}` for the caller's number and name, and `${user}` for the authenticated user.
    /// See docs/routing.md. Default: the caller's From.
    const FROM: Key<Text> =
        Key::text("from", None).example(r#"'"Front desk" <sip:+4930123456@carrier.example>'"#);

    /// The To header of the outbound INVITE, written like `from`. Default: the caller's To, or the
    /// user's address for a registered phone.
    const TO_HEADER: Key<Text> =
        Key::text("to_header", None).example(r#""sip:+49$1@carrier.example""#);

    /// How calls are spread over the targets: "order", or "round_robin" or "least_calls", which
    /// count across the cluster and apply the weights, or "hash", which sends all requests with the
    /// same `hash_on` to one target. Default: {default}.
    const BALANCE: Key<Choice<Balance>> =
        Key::choice("balance", &BALANCES, "order").example(r#""hash""#);

    /// What happens when the server of an answered call is lost: "hangup", or "redial" to keep the
    /// caller and dial the next target. Do not redial people or paid numbers. Default: {default}.
    const ON_LOST: Key<Choice<bool>> =
        Key::choice("on_lost", &REDIALS, "hangup").example(r#""redial""#);

    /// The absolute path of a file that the caller hears during a redial. It needs a `[[media]]`
    /// server, which then relays the route's calls. Default: silence.
    const HOLD: Key<Text> = Key::text("hold", None).example(r#""/var/lib/callring/hold.wav""#);

    /// The load balancing weights, one per target (0 to 1000). Each attempt picks one of the
    /// remaining targets in proportion to its weight. A target with weight 0 is used only when no
    /// other is left. Default: the targets are tried in order.
    const WEIGHTS: Key<Numbers> = Key::numbers("weights", 0..=1_000).example("[3, 1]");

    /// The header rules between the two legs. If `pass` is set, only those headers are forwarded.
    /// Headers in `drop` are removed. `X-*` matches by prefix. `add` sets headers on the outbound
    /// INVITE and replaces received ones; it can use `$1` as in `to`, and `${source}` for the
    /// caller's IP address. Default: all headers are forwarded, subject to the peers' `trusted`
    /// setting, except an outside caller's request for an automatic answer.
    const HEADERS: Key<Custom> = Key::custom("headers")
        .example(
            r#"{ pass = ["X-*", "Diversion"], drop = ["X-Internal"], add = ["X-Trunk: $1"] }"#,
        );

    /// The maximum time that each target may ring, in seconds ({range}). Default: 60 if another
    /// callee follows the target. Otherwise 3600, or 300 for a user's phones and in a transfer.
    const RING_TIMEOUT_S: Key<Number<NoDefault>> =
        Key::optional_number("ring_timeout_s", 1..=RING_S_MAX).example("60");

    /// A routing webhook (HTTP or HTTPS). The node posts the INVITE as JSON. The response is
    /// `{"to": ["sip:..."], "ring_timeout_s": 20}`, `{"refuse": 603, "reason": "..."}`, or `{}` to
    /// use `to`, which also applies after an error or timeout. `"headers": {"Name": "value"}` adds
    /// headers. The request may be repeated after a failover, but only one response is used.
    /// Default: none.
    const URL: Key<Text> = Key::text("url", None).example(r#""http://127.0.0.1:9000/route""#);

    /// The timeout of the routing webhook, in milliseconds ({range}). Default: {default}.
    // Callers get no ringing while the webhook runs.
    const URL_TIMEOUT_MS: Key<Number> = Key::number("url_timeout_ms", 1..=30_000, || 2_000);

    /// The application for matching requests: "answer", "b2bua" or the name of an `[app.NAME]`
    /// table. Default: `kind` in `[app]`.
    const APP: Key<Text> = Key::text("app", None).example(r#""b2bua""#);

    /// The media path of "b2bua". With "direct", the endpoints exchange RTP directly. With "relay",
    /// RTP passes through a `[[media]]` server. With "auto", it does so if there is one and a party
    /// is behind NAT, uses WebRTC, or needs another profile or address family. Default: {default}.
    const MEDIA: Key<Choice<bool>> = Key::choice("media", &RELAYS, "auto");

    /// The point from which matching calls are replicated: "confirmed" or "early". Default: `when`
    /// in `[replication]` if it is set; otherwise "confirmed" for "answer" and "early" for other
    /// applications.
    const WHEN: Key<Text> = Key::text("when", None).example(r#""early""#);

    /// The handling of a 3xx. "pass" tries the next target, and forwards the 3xx with its Contact
    /// to the caller if none is left. "follow" calls up to eight distinct Contact addresses in
    /// order of preference. It calls only addresses that belong to a peer or appear in a route's
    /// `to`, and only with the rights of the party that redirects. Default: {default}.
    const REDIRECTS: Key<Choice<Redirects>> = Key::choice("redirects", &REDIRECT_POLICIES, "pass");

    /// Whether the route is for emergency calls. These exceed the peers' `max_calls` and `max_cps`,
    /// are offered to targets that are marked down, and may ring for an hour. Default: {default}.
    const EMERGENCY: Key<Boolean> = Key::boolean("emergency", false);

    /// The responses that lead to the next target, as status codes or classes. A timeout always
    /// does. Default: 3xx, 408, 430, 480 and 5xx from a server, and all but 6xx from a user's
    /// phones.
    const RETRY_ON: Key<Custom> = Key::custom("retry_on").example(r#"[408, "5xx"]"#);

    /// Whether the next target is tried after one has rung, that is, sent a provisional response
    /// other than 100. Default: the targets with the same number are skipped, except after a 5xx.
    // An absent key differs from both values.
    const RETRY_AFTER_RINGING: Key<Boolean> =
        Key::boolean("retry_after_ringing", false).example("true");

    /// The seconds ({range}) after which a server that has sent only 100 Trying is cancelled, if
    /// another target is left. Default: `ring_timeout_s`, or else 60.
    const PROGRESS_TIMEOUT_S: Key<Number<NoDefault>> =
        Key::optional_number("progress_timeout_s", 1..=RING_S_MAX).example("8");

    /// Whether the caller gets the targets' early media. With `false`, it gets 180 without SDP
    /// until the answer, and plays its own ringback tone. Default: {default}.
    const EARLY_MEDIA: Key<Boolean> = Key::boolean("early_media", true);

    /// Like `transfers` of a peer, for both parties of the route's calls. With "pass", only those
    /// of a peer with "execute" are executed. Default: the peers decide.
    const TRANSFERS: Key<Text> = Key::text("transfers", None).example(r#""pass""#);

    /// Who authenticates senders that are neither peers nor users of the registrar: "callring",
    /// which rejects or challenges them, or "server", which passes their requests and the
    /// challenges of the targets. See docs/pbx.md. Default: {default}.
    const AUTH: Key<Choice<bool>> = Key::choice("auth", &SERVER_AUTHENTICATES, "callring");

    /// The networks from which a user, in From or in the credentials, may use the route (at most
    /// 1000 entries). A final `*` matches any rest, and the first entry for a user decides. Other
    /// sources get 403. Default: any network.
    const PERMIT: Key<Texts> =
        Key::texts("permit").example(r#"["204: 10.0.0.0/24, 192.168.0.0/16"]"#);

    /// With `balance = "hash"`, the text that selects the target, with variables as in `from`.
    /// Default: the domain in To.
    const HASH_ON: Key<Text> = Key::text("hash_on", None).example(r#""${from.user}""#);
}
