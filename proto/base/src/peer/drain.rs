//! The operator's drain setting of a server.

/// Whether the operator has taken a server out of service.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum DrainMode {
    /// It gets new calls.
    #[default]
    Off,
    /// It gets no new calls.
    Drain,
    /// It gets no new calls, and its calls are redialled elsewhere.
    Move,
}

/// A server's drain mode. Every member reports the greatest setting that it knows: the newest,
/// and at equal versions the strictest.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct DrainSetting {
    /// Increases with each change.
    pub version: u32,
    /// The mode.
    pub mode: DrainMode,
}
