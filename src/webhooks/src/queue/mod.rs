//! The setting `queue` of an application. It lists the agents of a queue. Without `url`, the node
//! also puts every call of the application into that queue.

mod config;
mod responder;
#[cfg(test)]
mod tests;

pub(crate) use self::config::{KEYS, QUEUE, QueueConfig, validate};
pub use self::config::{check_target, check_targets, check_users};
