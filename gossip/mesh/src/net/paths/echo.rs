//! Logic: tells from the answers to large and small echoes whether a path drops large packets.
//!
//! Such a path looks healthy, because pings and heartbeats are small. But it carries neither data nor a handshake.

/// The result of a test of a path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PacketSizes {
    /// The packets that QUIC needs pass in both directions.
    Sufficient,
    /// Only smaller ones pass.
    OnlySmall,
    /// The peer does not answer, or its release has no echoes.
    Unknown,
}

/// When a peer last answered an echo of each size.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Echoes {
    pub(super) large_ms: Option<u64>,
    pub(super) small_ms: Option<u64>,
}

impl Echoes {
    /// Judges a test that has sent both sizes since `began_ms`. A small echo counts only in the second half, because a
    /// peer that stops during the test loses large ones too.
    pub(super) fn judge(self, began_ms: u64, now_ms: u64) -> PacketSizes {
        if self.large_ms >= Some(began_ms) {
            PacketSizes::Sufficient
        } else if self.small_ms >= Some(began_ms.midpoint(now_ms)) {
            PacketSizes::OnlySmall
        } else {
            PacketSizes::Unknown
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn neither_an_earlier_test_nor_a_peer_that_stops_decides() {
        let judge = |large_ms, small_ms| Echoes { large_ms, small_ms }.judge(1_000, 4_000);
        assert_eq!(judge(Some(1_000), None), PacketSizes::Sufficient);
        assert_eq!(judge(Some(999), Some(3_000)), PacketSizes::OnlySmall);
        assert_eq!(judge(None, Some(1_001)), PacketSizes::Unknown);
    }
}
