//! The commit policy table: which outputs wait for replication (SIP.md S5.1).
//!
//! The gate holds an output until replicas have the state behind it, so that a successor never
//! contradicts what an endpoint has received. Holding costs a round trip, so outputs that are
//! harmless to lose do not wait.

use callring_sip::effect::Class;

/// The condition on which the gate releases an output.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wait {
    /// It is sent at once, unless an earlier output of the same call is held.
    InOrder,
    /// It is sent when the state behind it is replicated as the policy requires.
    Replicated,
}

/// Returns the condition for outputs of `class`. `has_record` means that the call has replicas.
/// Retransmissions and 100 Trying do not use this table.
#[must_use]
pub fn wait(class: Class, has_record: bool) -> Wait {
    match class {
        // No harm is done if a successor does not know that it was sent.
        Class::Provisional | Class::Refusal => Wait::InOrder,
        // If the call has replicas, a successor must know of its end and of the RSeq to continue
        // from.
        Class::Reliable if has_record => Wait::Replicated,
        Class::Reliable => Wait::InOrder,
        Class::End if has_record => Wait::Replicated,
        Class::End => Wait::InOrder,
        // The UA acts on it irrevocably: a 2xx to INVITE, or a final response in a dialog,
        // including to BYE.
        Class::Answer => Wait::Replicated,
        // If the state behind our request were lost, a successor would repeat its effect or reuse
        // its CSeq.
        Class::Request => Wait::Replicated,
    }
}

/// The condition for a task: a successor must know of it before it has any external effect
/// (PROTOCOL.md rule 24).
pub const TASK: Wait = Wait::Replicated;
