//! The keys of `[app]`.

use callring_runtime::config_reader::keys::{
    Boolean, Key, NoDefault, Number, Reload, Text, declare_keys,
};
use serde_json::{Value, json};

use crate::config::{AppKind, Config};

/// The longest ringing time: one minute, well within a caller's Timer C.
const RING_MS_MAX: u64 = 60_000;

declare_keys! {
    pub(in crate::config) table "app" with reload(Reload::Rule), shared();

    /// The application for calls that no route assigns to another one. "answer" is a test
    /// application that rings, answers with SDP and maintains the dialog, but sends no audio.
    /// "b2bua" bridges each call to the targets of a route. Any other value names an `[app.NAME]`
    /// table. Default: "b2bua", which rejects a call without a route, or "answer" if there is no
    /// `[app.NAME]` and no route with `app`, `to` or `url`.
    const KIND: Key<Text> = Key::text("kind", None)
        .variable("CALLRING_APP")
        .flag("--app")
        .example(r#""answer""#);

    /// The delay between the INVITE and the 180 of "answer", in milliseconds ({range}). Default:
    /// {default}.
    const RING_AFTER_MS: Key<Number> = Key::number("ring_after_ms", 0..=RING_MS_MAX, || 0);

    /// The delay between the 180 and the 200 of "answer", in milliseconds ({range}). Default:
    /// {default}.
    const RING_MS: Key<Number> = Key::number("ring_ms", 0..=RING_MS_MAX, || 0);

    /// The time after which "answer" hangs up an answered call, in seconds ({range}). Default:
    /// never.
    const HANGUP_AFTER_S: Key<Number<NoDefault>> =
        Key::optional_number("hangup_after_s", 1..=86_400).example("30");

    /// A webhook that sets the duration of each call of "answer". When the call is answered, the
    /// node posts `call_id`, `from` and `to` as JSON, and expects a response like
    /// `{"hangup_after_s": 30}`. The request may be repeated after a failover. `callring signal`
    /// accepts the same JSON later in the call. Default: none.
    const HANGUP_URL: Key<Text> =
        Key::text("hangup_url", None).example(r#""http://127.0.0.1:9000/greeting""#);

    /// If true, the node accepts calls from any source; with "b2bua" this makes it an open relay.
    /// If false, a caller that is not a peer gets 403, or a digest challenge if `[registrar]` has
    /// users. Default: false if there are peers, users or routes of "b2bua", otherwise true. A
    /// "b2bua" node without peers and users that listens only on loopback is always open.
    // The validation of `[app]` derives the default from the other tables.
    const OPEN: Key<Boolean> = Key::boolean("open", false)
        .variable("CALLRING_OPEN")
        .flag("--open");
}

/// See [`super::Table::effective`].
pub(super) fn effective(key: &str, value: Value, config: &Config) -> Option<Value> {
    match key {
        "kind" => Some(json!(config.app.kind.name())),
        "open" => Some(json!(config.app.routing.open)),
        // The other keys configure "answer".
        _ => config.app.serves(AppKind::Answer).then_some(value),
    }
}
