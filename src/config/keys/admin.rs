//! The keys of `[admin]`.

use callring_runtime::config_reader::keys::{Boolean, Custom, Key, Text, declare_keys};
use serde_json::{Value, json};

use crate::config::Config;

declare_keys! {
    pub(in crate::config) table "admin";

    /// If `listen` is not a loopback address, 127.0.0.1:8060 is also served, without TLS. With
    /// true, no local user needs a token there, or on a loopback `listen` without `token_file`.
    /// With false, the additional address is not served. Default: only root and the node's own user
    /// need no token.
    // `RawAdmin` distinguishes an absent key from both values.
    const LOOPBACK: Key<Boolean> =
        Key::boolean("loopback", false).listed_as_written().example("true");

    /// The HTTP address, as IP:PORT, or as `self:PORT` for the IP address in `[cluster] listen`.
    /// An address other than loopback needs `token_file` and uses TLS.
    /// Default: "127.0.0.1:8060".
    const LISTEN: Key<Text> = Key::text("listen", None)
        .variable("CALLRING_ADMIN_LISTEN")
        .flag("--admin-listen")
        .example(r#""127.0.0.1:8060""#);

    /// The server certificate and its private key, as PEM files. Default: plain HTTP on loopback,
    /// otherwise the node's certificate from the `pki` directory.
    const TLS: Key<Custom> = Key::custom("tls")
        .example(r#"{ cert = "/etc/callring/admin.pem", key = "/etc/callring/admin.key" }"#);

    /// A file (mode 0600) with one access token per line: `TOKEN`, `NAME TOKEN`, or
    /// `NAME TOKEN read` for read-only access. The node reloads the file when it changes.
    /// `/healthz` and `/readyz` never need a token. Default: none, so root and the node's user have
    /// full access, and the node writes a read-only token into its state directory.
    const TOKEN_FILE: Key<Text> = Key::text("token_file", None)
        .listed_as_written()
        .example(r#""/etc/callring/admin.tokens""#);
}

/// See [`super::Table::effective`].
pub(super) fn effective(key: &str, value: Value, config: &Config) -> Option<Value> {
    Some(match key {
        "listen" => json!(config.admin.listen),
        _ => value,
    })
}
