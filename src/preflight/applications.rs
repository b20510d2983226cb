//! Checks the remote applications' files, prompts and storage, and that their URLs accept
//! connections. Sends no event.

use callring_media::{prompt, stream};
use callring_runtime::util::Finding;
use callring_webhooks::config::RemoteConfig;
use callring_webhooks::{WebhookClient, speech, twiml};
use tokio::time::timeout;

/// Checks each application. `is_open` is true if any host on the network can call them.
pub(super) async fn check(apps: &[RemoteConfig], is_open: bool) -> Vec<Finding> {
    let mut findings = Vec::new();
    for app in apps {
        let subject = format!("app {}", app.settings.name);
        match WebhookClient::new(app) {
            Ok(webhook) => {
                findings.extend(check_urls(&subject, app, &webhook).await);
                findings.extend(prompt::preflight::check(&subject, app, &webhook).await);
                findings.extend(speech::preflight(&subject, &app.speech, &webhook).await);
                if let Some(config) = &app.twiml {
                    findings
                        .extend(twiml::preflight::check(&subject, config, &webhook.client).await);
                }
            }
            Err(reason) => findings.push(Finding::fail(&subject, reason)),
        }

        if let Some(sounds) = app.sounds.as_ref().filter(|sounds| !sounds.is_dir()) {
            let text = format!(
                "{} is not a directory, so no prompts can be played",
                sounds.display()
            );
            findings.push(Finding::warn(&subject, text));
        }
        if is_open && !app.is_agent() && app.settings.dial_to.is_empty() {
            let text = "any source can call this application, and it may dial any number: set \
                        `dial_to`";
            findings.push(Finding::warn(&subject, text));
        }
    }

    findings
}

/// Checks that each URL of an application accepts a connection.
async fn check_urls(subject: &str, app: &RemoteConfig, webhook: &WebhookClient) -> Vec<Finding> {
    let mut findings = Vec::new();
    let others = [&app.cdr, &app.recordings, &app.tts_url];
    let upstream = app
        .twiml
        .as_ref()
        .and_then(|twiml| twiml.upstream.as_ref()?.parse().ok());
    let urls = app
        .urls
        .iter()
        .chain(others.into_iter().flatten())
        .chain(app.twiml.iter().flat_map(|twiml| &twiml.urls))
        .chain(&upstream);

    for url in urls {
        let reached = timeout(app.settings.timeout, webhook.client.reach(url)).await;
        findings.push(match reached {
            Ok(Ok(())) => Finding::ok(subject, format!("{url} is reachable")),
            Ok(Err(reason)) => Finding::warn(subject, format!("{url}: {reason}")),
            Err(_) => Finding::warn(subject, format!("{url}: no connection within timeout_ms")),
        });
    }

    for url in &app.streams.urls {
        findings.push(
            match stream::check(webhook, url, app.settings.timeout).await {
                Ok(()) => Finding::ok(subject, format!("{url} accepts a WebSocket")),
                Err(reason) => Finding::warn(subject, format!("{url}: {reason}")),
            },
        );
    }

    findings
}
