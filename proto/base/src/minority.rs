//! The setting `minority` (PROTOCOL.md rule 39).

/// What a node does after it has lost the majority of three or more members.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum MinorityPolicy {
    /// A node that is bound to a virtual IP acts as with `Serve`. Any other stays out of service
    /// until it has a majority of the members whose ports are not closed.
    #[default]
    Auto,
    /// It continues. If it is alone, it first stays out of service for 10 s.
    Serve,
    /// It stays out of service until it has a majority, even if the others' ports are closed.
    Wait,
}
