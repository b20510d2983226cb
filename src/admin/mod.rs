//! The admin interface: what operators, scripts and Prometheus see of a node and its cluster.
//!
//! | file | what lives there |
//! |---|---|
//! | `api` | the JSON, as a contract |
//! | `desk` | puts the members' replies together into answers |
//! | `flows`, `registrations`, `duties` | connections, registered users and duties of all members |
//! | `media` | media engines, and which drain |
//! | `sources` | who sends how much, and who is banned |
//! | `trace`, `capture` | what members remember of a call; all that comes to them |
//! | `keys`, `joining` | certificates and keys go to members; to newcomers, for a token |
//! | `renew` | files that are read anew |
//! | `exchanging` | what it does for remote applications |
//! | `gather` | asks this node's shards and the other members, and answers theirs |
//! | `health` | whether the shards answer, for whoever may ask |
//! | `starting` | responses while the node starts |
//! | `forget` | removes a dead member from the majority |
//! | `door` | what they need of a node |
//! | `listen`, `places` | connections: how many, how long, over TLS or not |
//! | `access`, `tokens` | what a network needs before it may ask |
//! | `guard` | who is let in; who changed what |
//! | `server` | routes, parameters, bodies |
//! | `outside` | the `[api]` listener, for applications |
//! | `page`, `watch`, `sse` | the web page, and the stream of pictures that it draws |
//! | `client` | HTTP towards it |
//! | `metrics`, `verdict`, `safety`, `total` | pure: counters to text, facts to a judgement, sums |
//! | `names` | pure: what is said of names that two nodes have |
//! | `lines` | pure: what `api` says of one call, peer or member |
//!
//! Reads what nodes count, brings signals to calls, tells a node to drain or leave; decides nothing
//! about calls or membership.
//! Does not read configuration or environment.

mod access;
pub mod api;
mod capture;
mod client;
mod desk;
mod door;
mod duties;
mod exchanging;
mod flows;
mod forget;
mod gather;
mod guard;
mod health;
mod joining;
mod keys;
mod lines;
mod listen;
mod media;
mod metrics;
mod names;
mod outside;
mod page;
mod places;
mod registrations;
mod renew;
mod safety;
mod server;
mod sources;
mod sse;
mod starting;
#[cfg(test)]
mod tests;
mod tokens;
mod total;
mod trace;
mod verdict;
mod watch;

pub use self::access::Access;
pub use self::client::{Client, ClientError, Credentials};
pub use self::desk::{About, Desk};
pub(crate) use self::joining::join;
pub(crate) use self::keys::Keyring;
pub use self::listen::serve;
pub(crate) use self::outside::serve as serve_api;
pub use self::renew::{Reload, Renewed};
pub(crate) use self::starting::Starting;
pub use self::tokens::Tokens;

/// Where the admin interface is if nothing else is said.
pub const DEFAULT_URL: &str = "http://127.0.0.1:8060";
