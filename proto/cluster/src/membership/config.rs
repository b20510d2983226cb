//! The timing parameters of SWIM.

use std::num::{NonZeroU8, NonZeroUsize};

use callring_base::time::Duration;

/// The largest gossip datagram in bytes, which fits a QUIC datagram at the smallest path MTU. It
/// must be equal on all nodes, because it also limits what is accepted.
pub const GOSSIP_BYTES_MAX: usize = 1_178;
/// A suspect has at least this many probe periods to refute.
const SUSPICION_PERIODS_MIN: u32 = 5;
/// The number of members asked for an indirect probe. They cost nothing while direct probes
/// succeed. At 20 % loss, three would leave one probe in 14 unanswered, and eight one in 200.
const INDIRECT_PROBES: NonZeroUsize = NonZeroUsize::new(8).unwrap();
/// How often each node forwards an update. With ten, 100 members and 20 % loss, refutations are
/// missed so often that live members are declared Down within minutes.
const TRANSMISSIONS: NonZeroU8 = NonZeroU8::new(20).unwrap();

/// The timing of membership. Choose a preset, and use the same one on all nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MembershipConfig {
    /// One other member is probed each period.
    pub probe_period: Duration,
    /// How long to wait for a direct reply before probing indirectly. Keep it well above the
    /// round-trip time and below a third of `probe_period`.
    pub probe_rtt: Duration,
    /// The time from suspicion to Down. At least five probe periods are applied.
    pub suspicion: Duration,
    /// How often updates are gossiped, in addition to probes.
    pub gossip_period: Duration,
    /// How often a random member is asked for its member list, and unseen seeds are contacted.
    pub announce_period: Duration,
    /// How often Down members are contacted. A partition merges again after two or three periods.
    pub announce_down_period: Duration,
    /// How often seeds and Down members are contacted while no other member is live.
    pub join_period: Duration,
}

impl MembershipConfig {
    /// The default, for one site: Down 5 to 8 seconds after a crash, typically 6 to 7. The probe
    /// period is short because in a small cluster each member is probed rarely. `suspicion` is the
    /// longest stall that a member survives.
    #[must_use]
    pub const fn lan() -> Self {
        Self {
            probe_period: Duration::from_millis(500),
            probe_rtt: Duration::from_millis(150),
            suspicion: Duration::from_millis(5_000),
            gossip_period: Duration::from_millis(200),
            announce_period: Duration::from_secs(10),
            announce_down_period: Duration::from_secs(10),
            join_period: Duration::from_secs(1),
        }
    }

    /// For several sites: Down 16 to 30 seconds after a crash, typically about 20.
    #[must_use]
    pub const fn wan() -> Self {
        Self {
            probe_period: Duration::from_millis(3_000),
            probe_rtt: Duration::from_millis(900),
            suspicion: Duration::from_millis(15_000),
            gossip_period: Duration::from_millis(500),
            announce_period: Duration::from_secs(30),
            announce_down_period: Duration::from_secs(30),
            join_period: Duration::from_secs(3),
        }
    }

    /// For demos and tests on one host: Down about 2 seconds after a crash.
    #[must_use]
    pub const fn local() -> Self {
        Self {
            probe_period: Duration::from_millis(300),
            probe_rtt: Duration::from_millis(100),
            suspicion: Duration::from_millis(1_500),
            gossip_period: Duration::from_millis(100),
            announce_period: Duration::from_secs(3),
            announce_down_period: Duration::from_secs(3),
            join_period: Duration::from_millis(300),
        }
    }

    /// Returns the effective time from suspicion to Down.
    #[must_use]
    pub(crate) fn suspicion_applied(&self) -> Duration {
        self.suspicion
            .max(self.probe_period * SUSPICION_PERIODS_MIN)
    }

    /// Returns how recently a suspect must have sent a frame on its link for Down to be postponed.
    pub(super) fn contact_window(&self) -> Duration {
        self.suspicion_applied() / SUSPICION_PERIODS_MIN
    }

    /// Converts to foca's configuration, for packets of at most `packet_bytes`.
    pub(super) fn to_foca(self, packet_bytes: NonZeroUsize) -> foca::Config {
        let periodic = |frequency, members| {
            let num_members = NonZeroUsize::new(members).expect("a literal above zero");
            Some(foca::PeriodicParams {
                frequency,
                num_members,
            })
        };
        foca::Config {
            probe_period: self.probe_period,
            probe_rtt: self.probe_rtt,
            num_indirect_probes: INDIRECT_PROBES,
            max_transmissions: TRANSMISSIONS,
            suspect_to_down_after: self.suspicion_applied(),
            // The roster decides what to forget, so that it stays consistent with foca.
            remove_down_after: None,
            max_packet_size: packet_bytes,
            notify_down_members: true,
            // These cannot be enabled later, and partitions do not merge again without them.
            periodic_announce: periodic(self.announce_period, 1),
            periodic_announce_to_down_members: periodic(self.announce_down_period, 2),
            periodic_gossip: periodic(self.gossip_period, 3),
        }
    }
}

impl Default for MembershipConfig {
    fn default() -> Self {
        Self::lan()
    }
}
