//! The URL of a *bot*, which is an external WebSocket server that exchanges audio with calls.

use std::fmt;

use callring_runtime::http::Url;

/// A `ws` or `wss` URL that the application may connect to.
#[derive(Clone, Debug)]
pub struct BotUrl {
    /// The URL as written, which is what gets signed.
    pub text: String,
    /// The URL of the upgrade request.
    pub http: Url,
}

impl BotUrl {
    pub fn parse(text: &str, allow_plain: bool) -> Result<Self, String> {
        let http = Url::of_websocket(text).ok_or("the URL must begin with ws:// or wss://")??;
        let reword = |reason: &str| {
            reason
                .replace("plain HTTP", "ws://")
                .replace("https:", "wss:")
        };
        http.allowed(allow_plain).map_err(reword)?;

        let text = text.to_owned();
        Ok(Self { text, http })
    }
}

/// Omits the query, which may contain a secret.
impl fmt::Display for BotUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.http.to_string().replacen("http", "ws", 1))
    }
}
