//! The file descriptor limit, which bounds the number of connections. Most shells set a low soft
//! limit for the sake of `select`, so a node raises it to the hard limit.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// File descriptors reserved for everything other than SIP connections.
const RESERVED_FDS: u64 = 1_000;

/// Returns the hard limit, or `None` if it is unlimited.
pub fn hard_limit() -> Option<u64> {
    getrlimit(Resource::Nofile).maximum
}

/// Raises the soft limit to the hard limit. Returns how many of the `wanted` connections fit.
pub fn raise_limit(wanted: usize) -> usize {
    let max = hard_limit();
    let at_hard_limit = Rlimit {
        current: max,
        maximum: max,
    };
    let is_raised = setrlimit(Resource::Nofile, at_hard_limit).is_ok();

    let limit = if is_raised {
        max
    } else {
        getrlimit(Resource::Nofile).current
    };
    connection_capacity(limit, wanted)
}

/// Returns how many of the `wanted` connections fit in `limit`. At most half of the limit is
/// reserved.
pub fn connection_capacity(limit: Option<u64>, wanted: usize) -> usize {
    let Some(limit) = limit else {
        return wanted;
    };

    let capacity = limit.saturating_sub(RESERVED_FDS).max(limit / 2);
    usize::try_from(capacity).map_or(wanted, |capacity| capacity.min(wanted))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn descriptors_are_reserved_for_other_uses() {
        for (limit, connections) in [
            (None, 20_000),
            (Some(65_536), 20_000),
            (Some(20_000), 19_000),
            (Some(1_024), 512),
        ] {
            assert_eq!(connection_capacity(limit, 20_000), connections, "{limit:?}");
        }
    }

    #[test]
    fn soft_limit_is_raised_to_hard_limit() {
        raise_limit(1);
        let limit = getrlimit(Resource::Nofile);
        assert_eq!(limit.current, limit.maximum);
    }
}
