//! Converts the document of a conference's `AnnounceUrl` into a list of prompts.
//!
//! An announcement to a whole conference belongs to no call, so no interpreter runs its verbs.
//! Instead, each response is flattened into prompts, with every `loop` expanded. A `Redirect` or an
//! HTTP redirect ends the list and gives the URL of the next document.

use crate::document::Element;
use crate::prompts::prompts_of;
use crate::requests::verbs_of;
use crate::webhook::{Reply, Target};

/// The maximum number of prompts in one announcement.
const PROMPTS_MAX: usize = 128;

/// One prompt, with the `voice` and the `language` of its `Say`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Prompt {
    /// The prompt as a `play` command lists it, such as `say:TEXT` or a URL.
    pub name: String,
    /// Its voice, or empty.
    pub voice: String,
    /// Its language, or empty.
    pub language: String,
}

/// What one response adds to an announcement.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Announcement {
    /// What is played.
    pub prompts: Vec<Prompt>,
    /// The document that follows.
    pub next: Option<Target>,
    /// Warnings about the ignored parts of the document.
    pub warnings: Vec<String>,
}

impl Announcement {
    /// Reads the response to a request for `target`.
    ///
    /// # Errors
    /// If the response is neither a valid redirect nor a 2xx, or if its document is invalid.
    pub fn of(target: &Target, reply: &Reply) -> Result<Self, String> {
        let mut announcement = Self::default();
        if let Some(next) = reply.redirect(target) {
            announcement.next = Some(next?);
            return Ok(announcement);
        }
        if !(200..300).contains(&reply.status) {
            return Err(format!("the status is {}", reply.status));
        }

        let document = verbs_of(target, reply)?;
        announcement.warnings = document.warnings;
        for verb in &document.verbs {
            if let Err(reason) = announcement.add(&target.url, verb) {
                announcement.warnings.push(verb.diagnostic(&reason));
            }
            if announcement.next.is_some() {
                break;
            }
        }
        Ok(announcement)
    }

    /// Appends the prompts of one verb, or sets `next` for a `Redirect`.
    fn add(&mut self, document_url: &str, verb: &Element) -> Result<(), String> {
        if verb.name == "Redirect" {
            let is_get = verb.get("method") == Some("GET");
            self.next = Some(Target::resolve(document_url, &verb.text, is_get)?);
            return Ok(());
        }
        if !matches!(&*verb.name, "Say" | "Play" | "Pause") || verb.get("digits").is_some() {
            return Err(
                "an announcement can have only Say, Play of a URL, Pause and Redirect".into(),
            );
        }

        let [voice, language] = ["voice", "language"].map(|name| verb.get(name).unwrap_or(""));
        let names = prompts_of(document_url, verb)?;
        let loops = verb.number("loop").unwrap_or(1).max(1) as usize;
        for name in names.iter().cycle().take(names.len() * loops) {
            if self.prompts.len() == PROMPTS_MAX {
                return Err(format!("an announcement has at most {PROMPTS_MAX} prompts"));
            }
            self.prompts.push(Prompt {
                name: name.clone(),
                voice: voice.to_owned(),
                language: language.to_owned(),
            });
        }
        Ok(())
    }
}
