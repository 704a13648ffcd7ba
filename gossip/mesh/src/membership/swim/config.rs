//! Logic: SWIM's intervals and timeouts.

use std::num::{NonZeroU8, NonZeroUsize};
use std::time::Duration;

use foca::{Config, PeriodicParams};

/// Maximum size of a packet, so that it fits a QUIC datagram on any path.
pub const PACKET_BYTES_MAX: usize = 1_100;

/// How long `foca` remembers a down node. After that, the node is contacted as an unknown one.
const REMEMBERED: Duration = Duration::from_secs(3_600);

/// Intervals and timeouts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SwimConfig {
    /// Interval between probes.
    pub probe_ms: u64,
    /// Timeout of a direct probe, after which other members probe indirectly.
    pub direct_ms: u64,
    /// The number of members that probe indirectly.
    pub indirect: usize,
    /// Interval between packets that carry only gossip.
    pub gossip_ms: u64,
    /// How long a suspect has to refute the suspicion in a cluster of two. It grows with the cluster.
    pub suspect_ms: u64,
    /// Interval between attempts to contact down members.
    pub call_ms: u64,
}

impl Default for SwimConfig {
    /// Defaults for nodes on one local network.
    fn default() -> Self {
        Self {
            probe_ms: 1_000,
            direct_ms: 300,
            indirect: 3,
            gossip_ms: 200,
            suspect_ms: 4_000,
            call_ms: 2_000,
        }
    }
}

impl SwimConfig {
    /// How long a suspect has to refute the suspicion in a cluster of `nodes`. Gossip takes longer in larger
    /// clusters.
    #[must_use]
    pub fn suspect_ms(&self, nodes: usize) -> u64 {
        self.suspect_ms + self.suspect_ms / 10 * u64::from(nodes.max(1).ilog2())
    }

    /// The `foca` settings for a cluster of `nodes`.
    pub(super) fn foca(&self, nodes: usize) -> Config {
        let at_least_one = |count: usize| NonZeroUsize::new(count).unwrap_or(NonZeroUsize::MIN);
        let transmissions = u8::try_from(6 + 2 * nodes.max(1).ilog2()).unwrap_or(u8::MAX);
        Config {
            probe_period: Duration::from_millis(self.probe_ms),
            probe_rtt: Duration::from_millis(self.direct_ms),
            num_indirect_probes: at_least_one(self.indirect),
            max_transmissions: NonZeroU8::new(transmissions).unwrap_or(NonZeroU8::MIN),
            suspect_to_down_after: Duration::from_millis(self.suspect_ms(nodes)),
            remove_down_after: Some(REMEMBERED),
            max_packet_size: at_least_one(PACKET_BYTES_MAX),
            // `Swim` does this itself, because `foca` would also notify nodes that refuted the suspicion in time.
            notify_down_members: false,
            periodic_announce: None,
            // `Swim` does this itself, to include members that `foca` has never heard from.
            periodic_announce_to_down_members: None,
            periodic_gossip: Some(PeriodicParams {
                frequency: Duration::from_millis(self.gossip_ms),
                num_members: at_least_one(3),
            }),
        }
    }
}
