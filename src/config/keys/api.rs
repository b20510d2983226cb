//! The keys of `[api]`.

use callring_runtime::config_reader::keys::{Custom, Key, Text, declare_keys};

declare_keys! {
    pub(in crate::config) table "api" with listed_as_written();

    /// The HTTP address, as IP:PORT, or as `self:PORT` for the IP address in `[cluster] listen`.
    /// An address other than loopback needs `token_file` and uses TLS.
    /// Default: none, which disables the API.
    const LISTEN: Key<Text> = Key::text("listen", None).example(r#""10.0.0.1:8443""#);

    /// The server certificate and its private key, as PEM files. Default: plain HTTP on loopback,
    /// otherwise the node's certificate from the `pki` directory.
    const TLS: Key<Custom> = Key::custom("tls")
        .example(r#"{ cert = "/etc/callring/api.pem", key = "/etc/callring/api.key" }"#);

    /// A file (mode 0600) with one access token per line: `NAME TOKEN APP RIGHTS`. RIGHTS is a
    /// comma-separated list of `work`, `call`, `signal` and `read`. The node reloads the file when
    /// it changes. Default: none, so only root and the node's user have access.
    const TOKEN_FILE: Key<Text> =
        Key::text("token_file", None).example(r#""/etc/callring/api.tokens""#);
}
