//! The layout of the mark that a leg's 2xx has had no connection to the caller (FLOWS.md F5.1).
//!
//! It is stored like [`min_se`](super::min_se): among the application's labels for requests, under
//! a key that matches no transaction.

use crate::transaction::key::ClientKey;

const METHOD: &str = "Undelivered";

/// Appends the mark to a snapshot's labels.
pub(crate) fn write(labels: &mut Vec<(ClientKey, u32)>) {
    labels.push((ClientKey::new("", METHOD), 1));
}

/// Returns whether a snapshot's labels have the mark.
pub(crate) fn read(labels: &[(ClientKey, u32)]) -> bool {
    labels
        .iter()
        .any(|(key, _)| key.branch.is_empty() && &*key.method == METHOD)
}
