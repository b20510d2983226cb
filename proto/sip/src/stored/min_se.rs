//! The layout of a leg's raised Min-SE (RFC 4028 7.3).
//!
//! A leg's snapshot has no field for it. It is an element of the list of the application's labels
//! for requests, under a key that matches no transaction: an empty branch and the method `Min-SE`.

use crate::transaction::key::ClientKey;

const METHOD: &str = "Min-SE";

/// Appends a raised Min-SE to a snapshot's labels.
pub(crate) fn write(seconds: u32, labels: &mut Vec<(ClientKey, u32)>) {
    labels.push((ClientKey::new("", METHOD), seconds));
}

/// Returns the raised Min-SE in a snapshot's labels, in seconds.
pub(crate) fn read(labels: &[(ClientKey, u32)]) -> Option<u32> {
    labels
        .iter()
        .find(|(key, _)| key.branch.is_empty() && &*key.method == METHOD)
        .map(|(_, seconds)| *seconds)
}
