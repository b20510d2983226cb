//! HTTP/1.1 clients and servers, over plain TCP or TLS.

#[cfg(feature = "server")]
mod ack_timeout;
mod body;
#[cfg(feature = "server")]
pub mod chunks;
mod client;
mod connect;
mod error;
#[cfg(feature = "server")]
mod one_shot;
#[cfg(feature = "server")]
mod open_file;
mod proxy;
mod response;
mod retry;
#[cfg(feature = "server")]
pub mod server;
mod settings;
mod url;

pub use self::client::Client;
pub(crate) use self::client::system_roots;
#[cfg(feature = "redis")]
pub(crate) use self::client::tls_config_for;
pub use self::error::HttpError;
#[cfg(feature = "server")]
pub use self::one_shot::{request, send};
pub use self::response::{describe_response, retry_after};
pub use self::retry::{Backoff, Retries, RetryOn};
pub use self::settings::SharedHttpSettings;
pub(crate) use self::settings::redact_credentials;
pub use self::url::Url;
#[cfg(feature = "server")]
pub use self::{
    client::{Content, tls_config_trusting},
    open_file::OpenFile,
    proxy::ProxyRule,
    settings::{HttpSettings, UrlSettings},
};
