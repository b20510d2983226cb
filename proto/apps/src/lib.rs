//! The built-in applications. They are written against `callring_app` and are sans-IO: they use no
//! clock, no sockets and no cluster state.
//!
//! The *core* is the code that runs an application. It handles SIP transactions and dialogs,
//! replicates each call's state in a *record*, and passes the call's events to the application. An
//! application does I/O by starting a *task*, whose outcome arrives as a later event. A *signal* is
//! a message to a call from outside it.

pub mod answer;
pub mod b2bua;
mod common;
mod media;
mod redial;
pub mod remote;
pub mod routing;
mod stored;

pub use answer::{Answer, AnswerOptions};
pub use b2bua::B2bua;
pub use media::commands as media_commands;
#[doc(hidden)]
pub use media::{clauses, conference, conversation, detection, speech};
