//! Maintains the configured peers: resolves their names, pings them and registers with them.

mod options_ping;
mod port_check;
mod request;
mod resolver;
mod timeout_probes;
mod trunk_registration;

pub(crate) use self::options_ping::{OptionsPings, build_ping};
pub(crate) use self::port_check::{PORT_CHECKS, check_port};
pub(crate) use self::resolver::PeerResolver;
pub(crate) use self::timeout_probes::send_timeout_probes;
pub(crate) use self::trunk_registration::Trunks;
pub use self::trunk_registration::register_now;
