//! The limits of queues.

/// The most callers in one queue. A further one is refused.
pub const CALLERS_MAX: u32 = 5_000;
/// The most agents that are logged in to one queue.
pub const AGENTS_MAX: usize = 500;
/// The highest priority of a caller.
pub const PRIORITY_MAX: u8 = 100;
/// The most agents that ring for one caller at once. A call has at most 33 legs.
pub const RINGING_MAX: usize = 16;
/// The number of outbound calls that wait for one trunk, at which further ones are refused.
pub const BACKLOG_MAX: usize = 5_000;
/// The most bytes in the name of a queue. Twilio allows 64 characters.
pub const NAME_BYTES_MAX: usize = 256;
/// The most bytes in the target of an agent.
pub const TARGET_BYTES_MAX: usize = 256;
/// The most queues without callers, agents or settings whose totals the host keeps.
pub const IDLE_QUEUES_MAX: usize = 1_000;
