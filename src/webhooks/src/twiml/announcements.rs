//! Fetches the TwiML documents of an announcement to a whole conference, and returns their prompts.

use callring_apps::media_commands::Speech;
use callring_twiml::{Announcement, Params, Request, Target};

use super::send;
use crate::RemoteApp;

/// The most documents and HTTP redirects of one announcement.
const REQUESTS_MAX: usize = 10;

/// Returns the prompts of the announcement at `target`, whose requests have these parameters.
pub async fn prompts(
    app: &RemoteApp,
    target: Target,
    params: Params,
) -> Result<Vec<String>, String> {
    if target.is_audio() {
        return Ok(vec![target.url]);
    }

    let mut prompts = Vec::new();
    let mut request = Request {
        target,
        params,
        cookie: String::new(),
    };
    for _ in 0..REQUESTS_MAX {
        let url = request.target.shown();
        let random = getrandom::u64().map_err(|error| error.to_string())?;
        let token = format!("{random:016x}");
        let announcement = send(app, None, &request, &token, None)
            .await
            .map_err(|error| error.to_string())
            .and_then(|reply| Announcement::of(&request.target, &reply))
            .map_err(|reason| format!("{url}: {reason}"))?;

        for warning in announcement.warnings.iter().take(8) {
            tracing::warn!(url, why = warning, "a TwiML application has a fault");
        }
        for mut prompt in announcement.prompts {
            if Speech::parse(&prompt.name).is_some() {
                Speech::append(&mut prompt.name, &prompt.voice, &prompt.language);
            }
            prompts.push(prompt.name);
        }

        match announcement.next {
            Some(next) => request.target = next,
            None => return Ok(prompts),
        }
    }

    Err(format!(
        "an announcement has at most {REQUESTS_MAX} redirects"
    ))
}
