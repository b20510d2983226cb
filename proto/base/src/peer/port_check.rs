//! The names of the tasks that check whether a server's port is closed.

/// The task that checks a UDP port. Its payload is the address, which it returns if the port is
/// closed.
pub const PORT_CHECK_TASK: &str = "callring-port-check";

/// Like [`PORT_CHECK_TASK`], for a TCP port.
#[doc(hidden)]
pub const TCP_PORT_CHECK_TASK: &str = "callring-tcp-port-check";
