//! Restores the audio of an SDES endpoint whose SRTP rollover counter was lost with an engine.
//!
//! The counter is part of each packet's authentication, but is never sent (RFC 3711 3.3.1). An
//! engine guesses only 0 and 1, which covers at least the first 65,536 packets, or 22 minutes.
//! Later, a new engine cannot decrypt an endpoint that continues its cryptographic context.
//!
//! An endpoint has no reason to start a new context if it is offered the `a=crypto` attribute that
//! it already uses. Some cannot follow a change, so a move first keeps as much as it safely can. If
//! the engine then rejects the endpoint's packets, the call moves again with a *renewal*: an
//! attribute with a new key under a new tag, which the endpoint answers with a key of its own.

use std::time::Duration;

use super::sdp::with_new_key;
use super::{EngineSession, MediaError};

/// The tags of renewals. They alternate, and are far above those that endpoints choose.
const RENEWAL_TAGS: [&str; 2] = ["a=crypto:41", "a=crypto:42"];
/// The engine's counters are read at this interval until they show a result, for up to 0.4 s.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
const POLLS_MAX: usize = 20;
/// More packets than can be in flight from before the endpoint's answer.
const REJECTED_MIN: u64 = 5;

/// Returns whether this `a=crypto` attribute has the tag of a renewal.
pub(crate) fn is_renewal(attribute: &str) -> bool {
    attribute
        .split_once(' ')
        .is_some_and(|(tag, _)| RENEWAL_TAGS.contains(&tag))
}

/// Returns this `a=crypto` attribute with a new key and a new tag.
pub(crate) fn renewal(attribute: &str) -> Option<String> {
    let (tag, rest) = attribute.split_once(' ')?;
    let new_tag = RENEWAL_TAGS.into_iter().find(|other| *other != tag)?;
    with_new_key(&format!("{new_tag} {rest}"))
}

/// Returns how many packets from this tag the engine has accepted, and how many it has rejected.
async fn packet_counts(session: &EngineSession<'_>, tag: &str) -> Result<(u64, u64), MediaError> {
    let stream = session.query_stream(tag).await?;
    let count = |name: &str| stream["stats"][name].as_u64().unwrap_or_default();
    Ok((count("packets"), count("errors")))
}

/// Returns whether the engine rejects all packets that the endpoint with this tag sends now.
pub(crate) async fn rejects_packets(
    session: &EngineSession<'_>,
    tag: &str,
) -> Result<bool, MediaError> {
    let (accepted_before, rejected_before) = packet_counts(session, tag).await?;
    for _ in 0..POLLS_MAX {
        tokio::time::sleep(POLL_INTERVAL).await;
        let (accepted, rejected) = packet_counts(session, tag).await?;
        if accepted > accepted_before {
            return Ok(false);
        }
        if rejected >= rejected_before + REJECTED_MIN {
            return Ok(true);
        }
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_renewal_changes_the_tag_and_the_key() {
        let mut attribute = format!("a=crypto:1 SUITE inline:{}", "A".repeat(40));
        assert!(!is_renewal(&attribute));
        for tag in [41, 42, 41] {
            let renewed = renewal(&attribute).unwrap();
            assert!(renewed.starts_with(&format!("a=crypto:{tag} SUITE inline:")));
            assert!(is_renewal(&renewed));
            assert_ne!(
                renewed.split(':').next_back(),
                attribute.split(':').next_back()
            );
            attribute = renewed;
        }
    }
}
