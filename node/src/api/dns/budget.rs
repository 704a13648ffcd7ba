//! Logic: bounds what queries with a forged sender can make the server send, to a victim and through the uplink.

use crate::limits::{DNS_AMPLIFICATION_MAX, DNS_AMPLIFIED_BYTES_PER_SECOND_MAX};

/// What was sent in the current second in datagrams much larger than their queries. All senders share it, so it
/// does not grow with their number.
#[derive(Debug, Default)]
pub(super) struct Budget {
    second: u64,
    spent_bytes: usize,
}

impl Budget {
    /// Whether a response may be sent whole. If so, it is counted.
    pub(super) fn admits(&mut self, second: u64, query_bytes: usize, response_bytes: usize) -> bool {
        if second != self.second {
            *self = Self { second, spent_bytes: 0 };
        }
        if response_bytes <= query_bytes * DNS_AMPLIFICATION_MAX {
            return true;
        }
        let fits = self.spent_bytes + response_bytes <= DNS_AMPLIFIED_BYTES_PER_SECOND_MAX;
        self.spent_bytes += if fits { response_bytes } else { 0 };
        fits
    }
}
