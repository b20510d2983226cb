//! A node's local clock, with an arbitrary origin and a constant drift. It converts all times
//! passed to a node, and all deadlines that the node returns.

use callring_proto::base::time::{Duration, Instant};

/// The rate of a clock without drift, in parts per million.
pub const NOMINAL_PPM: u64 = 1_000_000;

/// A local clock.
#[derive(Clone, Copy, Debug)]
pub struct Clock {
    /// The simulation time at which the clock started.
    began: Instant,
    /// The local time at that moment.
    first: Instant,
    /// Local nanoseconds per million nanoseconds of simulation time.
    ppm: u64,
}

impl Clock {
    /// Creates a clock that shows `first` at the simulation time `began`, and has the rate `ppm`.
    pub fn new(began: Instant, first: Instant, ppm: u64) -> Self {
        Self { began, first, ppm }
    }

    /// Converts a simulation time to local time.
    pub fn local(self, at: Instant) -> Instant {
        let product = at.since(self.began).as_nanos() * u128::from(self.ppm);
        self.first + span(product / u128::from(NOMINAL_PPM))
    }

    /// Converts a local time to simulation time, rounding up.
    pub fn world(self, local: Instant) -> Instant {
        let product = local.since(self.first).as_nanos() * u128::from(NOMINAL_PPM);
        self.began + span(product.div_ceil(u128::from(self.ppm)))
    }
}

fn span(nanos: u128) -> Duration {
    Duration::from_nanos(u64::try_from(nanos).expect("a run takes minutes"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn converted_deadline_is_never_early() {
        let first = Instant::START + Duration::from_secs(77);
        for ppm in [900_000, 999_983, NOMINAL_PPM, 1_000_003, 1_100_000] {
            let clock = Clock::new(Instant::START, first, ppm);
            for nanos in [0, 1, 999, 1_000_003, 12_345_678_901] {
                let due = first + Duration::from_nanos(nanos);
                let at = clock.world(due);
                assert!(clock.local(at) >= due, "{ppm} {nanos}");
                assert!(clock.local(at).since(due) <= Duration::from_nanos(1));
            }
        }
    }
}
