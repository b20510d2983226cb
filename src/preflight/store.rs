//! Checks that the store can be used.

use super::Finding;
use crate::config::Config;

pub(super) async fn look(config: &Config) -> Option<Finding> {
    let store = config.store.clone()?;
    let checked = tokio::task::spawn_blocking(move || store.check()).await;
    Some(
        match checked.unwrap_or_else(|error| Err((true, error.to_string()))) {
            Ok(text) => Finding::ok("store", text),
            Err((true, text)) => Finding::fail("store", text),
            Err((false, text)) => Finding::warn("store", text),
        },
    )
}
