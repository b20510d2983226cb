//! Checks that a TwiML application's storage works, and that MP3 can be encoded.

use callring_runtime::http::Client;
use callring_runtime::service_errors::ServiceErrors;
use callring_runtime::util::Finding;

use super::archive::check_encoder;
use super::config::TwimlConfig;
use super::storage::Storage;

/// Writes, lists, reads and deletes one object.
pub async fn check(subject: &str, config: &TwimlConfig, client: &Client) -> Vec<Finding> {
    let Some(storage) = &config.storage else {
        return Vec::new();
    };

    let errors = ServiceErrors::default();
    let checked = async { Storage::new(storage, client.clone(), errors)?.check().await };
    let mut findings = vec![match Box::pin(checked).await {
        Ok(()) => Finding::ok(
            subject,
            "storage: an object was written, listed and deleted",
        ),
        Err(error) => Finding::fail(subject, error.to_string()),
    }];

    if let Err(reason) = check_encoder() {
        findings.push(Finding::warn(subject, reason));
    }
    findings
}
