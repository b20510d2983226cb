//! Applications in any language: each event of a call is a question to a program elsewhere.
//!
//! | file | what |
//! |---|---|
//! | `errands` | what is done for a call outside the core |
//! | `settings` | what its calls go by |

pub mod errands;
mod settings;

pub use settings::Settings;
