//! A mark is a number that the B2BUA attaches to a request, and that the core returns with the
//! response.

/// The mark of a response to an initial INVITE. In a field, it means that no request is
/// outstanding.
pub(super) const NO_MARK: u32 = 0;
