//! HTTP/1.1 clients and servers, over plain TCP or TLS.

mod client;
mod connect;
#[cfg(feature = "server")]
mod one_shot;
#[cfg(feature = "server")]
pub(crate) mod server;
mod url;

pub(crate) use self::client::system_roots;
pub use self::client::{Client, HttpError};
#[cfg(feature = "server")]
pub(crate) use self::one_shot::{request, send};
pub use self::url::Url;

// The names of earlier releases.
#[doc(hidden)]
pub use self::HttpError as Failed;
