//! HTTP/1.1 towards others, plain or over TLS. Must not know what is asked.
//!
//! | file | what lives there |
//! |---|---|
//! | `url` | where a URL leads, and whether it may |
//! | `connect` | from a name to a connection |
//! | `client` | requests over connections that are kept |
//! | `once` | one request over the caller's connection |

mod client;
mod connect;
#[cfg(feature = "server")]
mod once;
mod url;

pub(crate) use self::client::machine_roots;
pub use self::client::{Client, Failed};
#[cfg(feature = "server")]
pub(crate) use self::once::{request, send};
pub use self::url::Url;
