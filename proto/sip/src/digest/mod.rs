//! Digest authentication: somebody shows that he knows a password without saying it. RFC 7616, RFC
//! 8760, RFC 3261 22.
//!
//! | file | what |
//! |---|---|
//! | `hash` | the algorithms, and the formula of the answer |
//! | `fields` | the parameters of a challenge or of its answer, as received |
//! | `challenge` | who asks, and how it may be answered |
//! | `proof` | as a client: what a request of ours shows, and when it goes again |
//! | `guard` | as a server: our challenges, and what their answers are worth |
//! | `users` | for what realm and by which algorithms somebody is asked |
//!
//! Functions of what was said. It keeps nothing, and must not know: transactions, members. A
//! password is never written, not even for `Debug`.

mod challenge;
mod fields;
mod guard;
mod hash;
mod proof;
mod users;

pub use fields::{nonce_of, realm_of};
pub use guard::{Claim, Guard, Shown, Source};
pub use hash::{Hash, Signed};
pub use proof::{BadLogin, Heard, Login, Proof};
