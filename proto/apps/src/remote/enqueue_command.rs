//! The arguments of the `enqueue` command, and the targets that name an agent or a queue.

use callring_app::queues::limits::{CALLERS_MAX, NAME_BYTES_MAX, PRIORITY_MAX, TARGET_BYTES_MAX};
use callring_app::queues::{Agent, RingOptions, Strategy};
use callring_app::{Callee, agent};
use serde::Deserialize;

use super::arguments::{ROUTE_PREFIX, Seconds, StringList, check_prompt, ensure, is_target};
use crate::common::Ms;

/// Precedes the name of a queue in the target of a `dial`.
pub(super) const QUEUE_PREFIX: &str = "queue:";
const RING_DEFAULT: Ms = 20_000;
const RING_MAX: Ms = 600_000;
const WRAP_UP_MAX: Ms = 3_600_000;

/// Validates the target of an agent, and derives its identity.
///
/// # Errors
/// A message that says what was expected.
pub fn agent_of(target: &str) -> Result<Agent, String> {
    let lacks_domain = Callee::of(target).is_some_and(|callee| !callee.user.contains('@'));
    let is_valid = is_target(target)
        && !lacks_domain
        && !target.starts_with(QUEUE_PREFIX)
        && !target.contains(|character: char| character.is_control() || character.is_whitespace())
        && target.len() <= TARGET_BYTES_MAX;
    let message = "expected sip:USER@HOST, registered:USER@DOMAIN or route:NUMBER, of at most 256 \
                   bytes";
    ensure(is_valid, message)?;

    let identity = match target.strip_prefix(ROUTE_PREFIX) {
        Some(number) => agent::identity(&format!("tel:{number}")),
        None => agent::identity(target),
    };
    Ok(Agent {
        identity: identity.unwrap_or_else(|| target.to_owned()),
        target: target.to_owned(),
    })
}

/// Checks the name of a queue.
///
/// # Errors
/// A message that says what was expected.
pub fn check_queue_name(name: &str) -> Result<(), String> {
    let is_valid = (1..=NAME_BYTES_MAX).contains(&name.len()) && !name.contains(char::is_control);
    let message = "expected a name of 1 to 256 bytes, without control characters";
    ensure(is_valid, message)
}

/// The arguments of `enqueue`.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Enqueue {
    pub(super) name: String,
    priority: Option<u8>,
    max: Option<u32>,
    pub(super) max_wait_s: Option<Seconds>,
    pub(super) music: Option<String>,
    agents: Option<StringList>,
    strategy: Option<Strategy>,
    ring_s: Option<Seconds>,
    wrap_up_s: Option<Seconds>,
    #[serde(default)]
    pub(super) keep: bool,
}

impl Enqueue {
    pub(super) fn priority(&self) -> u8 {
        self.priority.unwrap_or(0)
    }

    pub(super) fn max(&self) -> u32 {
        self.max.unwrap_or(CALLERS_MAX)
    }

    pub(super) fn agents(&self) -> Result<Vec<Agent>, String> {
        let targets = self.agents.iter().flat_map(|list| &list.0);
        targets.map(|target| agent_of(target)).collect()
    }

    pub(super) fn ring(&self) -> RingOptions {
        RingOptions {
            strategy: self.strategy.unwrap_or_default(),
            ring_ms: self.ring_s.map_or(RING_DEFAULT, |seconds| seconds.0),
            wrap_up_ms: self.wrap_up_s.map_or(0, |seconds| seconds.0),
        }
    }

    pub(super) fn check(&self) -> Result<(), String> {
        check_queue_name(&self.name).map_err(|reason| format!("name: {reason}"))?;
        self.agents()
            .map_err(|reason| format!("agents: {reason}"))?;
        let music = self.music.as_deref().unwrap_or_default();
        check_prompt(music).map_err(|reason| format!("music: {reason}"))?;

        let ring = self.ring();
        ensure(
            self.priority() <= PRIORITY_MAX,
            "priority: expected 0 to 100",
        )?;
        ensure(
            (1..=CALLERS_MAX).contains(&self.max()),
            "max: expected 1 to 5000",
        )?;
        ensure(
            (1_000..=RING_MAX).contains(&ring.ring_ms),
            "ring_s: expected 1 to 600",
        )?;
        ensure(
            ring.wrap_up_ms <= WRAP_UP_MAX,
            "wrap_up_s: expected 0 to 3600",
        )
    }
}
