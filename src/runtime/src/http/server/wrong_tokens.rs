//! Limits how many short tokens one source can try.
//!
//! A long token cannot be guessed, so it is always checked. A guesser therefore cannot lock out the
//! clients that share its address, as all do behind a reverse proxy.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, RandomState};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use callring_proto::base::quota::Net;

/// A token of at least this length is not limited: 32 hexadecimal digits are 128 bits.
const LONG_TOKEN_CHARS: usize = 32;
/// The number of different wrong tokens that a source may send within `WINDOW`.
const WRONG_MAX: usize = 20;
const WINDOW: Duration = Duration::from_mins(1);
/// The number of sources with a count of their own. Further ones share one count.
const SOURCES_MAX: usize = 4_096;
/// The length of the IPv6 prefix that counts as one source.
const PREFIX_LENGTH: u8 = 48;

/// The recent wrong tokens of each source, as hashes. A client that keeps sending a revoked token
/// thus counts once.
#[derive(Default)]
pub(super) struct WrongTokens {
    hasher: RandomState,
    by_source: HashMap<Net, Vec<(u64, Instant)>>,
}

impl WrongTokens {
    /// Returns the result of `check`, or `None` if the source has sent too many wrong tokens.
    pub(super) fn limit<T>(
        &mut self,
        client: IpAddr,
        presented: &[u8],
        now: Instant,
        check: impl FnOnce() -> Option<T>,
    ) -> Option<T> {
        if presented.is_empty() || presented.len() >= LONG_TOKEN_CHARS {
            return check();
        }

        let is_recent = |(_, at): &(u64, Instant)| now.duration_since(*at) < WINDOW;
        if self.by_source.len() >= SOURCES_MAX {
            self.by_source
                .retain(|_, wrong| wrong.iter().any(is_recent));
        }
        let mut source = match client.to_canonical() {
            IpAddr::V4(_) => Net::source(client),
            IpAddr::V6(_) => Net::around(client, PREFIX_LENGTH),
        };
        if self.by_source.len() >= SOURCES_MAX && !self.by_source.contains_key(&source) {
            source = Net::default();
        }

        let wrong = self.by_source.entry(source).or_default();
        wrong.retain(is_recent);
        if wrong.len() >= WRONG_MAX {
            tracing::warn!(
                %client,
                "token not checked, because this source has sent {WRONG_MAX} wrong ones within a \
                 minute; tokens of {LONG_TOKEN_CHARS} characters or more are not limited"
            );
            return None;
        }

        let found = check();
        let hash = self.hasher.hash_one(presented);
        if found.is_none() && wrong.iter().all(|(known, _)| *known != hash) {
            wrong.push((hash, now));
        }
        found
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn guesser_is_limited_but_locks_out_no_long_token() {
        let mut limiter = WrongTokens::default();
        let start = Instant::now();
        let mut accepts = |client: &str, token: &str, now| {
            let check = || token.starts_with("right").then_some(());
            let client = client.parse().unwrap();
            limiter
                .limit(client, token.as_bytes(), now, check)
                .is_some()
        };

        for _ in 0..50 {
            accepts("2001:db8::1", "revoked", start);
        }
        assert!(accepts("2001:db8::1", "right", start));

        for guess in 0..20 {
            accepts(&format!("2001:db8:0:{guess}::1"), &guess.to_string(), start);
        }
        assert!(!accepts("2001:db8::1", "right", start));
        assert!(accepts("2001:db8::1", &"right".repeat(7), start));
        assert!(accepts("192.0.2.9", "right", start));
        assert!(accepts("2001:db8::1", "right", start + WINDOW));
    }
}
