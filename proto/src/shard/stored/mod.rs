//! The layouts in which replicas and stores hold a call's state, and their conversion to and from
//! the types of `call_state`.
//!
//! Every layout that a release has stored must stay readable, so the order of fields and sections
//! is fixed. New data goes into the extension fields at the end of a layout.

mod accounting;
mod call;
mod compress;
mod tasks;

pub use self::call::plain_state;
pub(crate) use self::call::{StateError, decode_call, encode_call, may_contain, read_snapshot};
