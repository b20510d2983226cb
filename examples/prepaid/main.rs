//! A prepaid B2BUA. `app.rs` has the application, and `tests.rs` proves its failover.
//!
//! ```toml
//! [prepaid]
//! switch = "192.0.2.9"
//! carrier = "192.0.2.20:5060"
//! billing_url = "https://billing.example.com"
//! ```

mod app;
#[cfg(test)]
mod tests;

use callring::Program;
use callring::apps::B2bua;

use crate::app::Prepaid;

fn main() -> std::process::ExitCode {
    Program::new("prepaid", env!("CARGO_PKG_VERSION"))
        .run(|prepaid: Prepaid| Ok(B2bua::with_hooks(prepaid)))
}
