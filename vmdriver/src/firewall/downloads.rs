//! Logic: the frames that need no commit while the operator lets an update download.
//!
//! They belong to address resolution, to DNS queries, and to the TCP connections that the guest has opened in that
//! time. Its clients and its earlier connections still wait, because the update may be undone.

use std::collections::BTreeSet;

use super::packet::{Flow, Purpose, purpose};

/// The connections of one update. Further ones wait.
const CONNECTIONS_MAX: usize = 16_384;

#[derive(Debug, Default)]
pub(super) struct Downloads {
    /// The update in which the connections were opened.
    update: u64,
    opened: BTreeSet<Flow>,
}

impl Downloads {
    /// Whether the frame may leave at once. `update` identifies the update that may download now.
    pub(super) fn admit(&mut self, update: Option<u64>, frame: &[u8]) -> bool {
        let Some(update) = update else { return false };
        if std::mem::replace(&mut self.update, update) != update {
            self.opened.clear();
        }
        match purpose(frame) {
            Purpose::Lookup => true,
            Purpose::Opening(flow) if self.opened.len() < CONNECTIONS_MAX => {
                self.opened.insert(flow);
                true
            }
            Purpose::Segment { flow, .. } => self.opened.contains(&flow),
            Purpose::Opening(_) | Purpose::Datagram | Purpose::Other => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::packet::{ACK, SYN, TCP, UDP, is_data_for_peer};
    use super::*;

    fn frame(protocol: u8, from: u8, to: u8, flags: u8, data_bytes: u8) -> Vec<u8> {
        let ip = [0x45, 0, 0, 40 + data_bytes, 0, 0, 0, 0, 64, protocol, 0, 0, 192, 0, 2, 1, 192, 0, 2, 2];
        let transport = [0, from, 0, to, 0, 0, 0, 0, 0, 0, 0, 0, 0x50, flags, 0, 0, 0, 0, 0, 0];
        [&[2; 12][..], &[8, 0], &ip, &transport, &vec![0; data_bytes.into()]].concat()
    }

    #[test]
    fn only_lookups_and_the_connections_of_this_update_pass() {
        let mut downloads = Downloads::default();
        let opening = frame(TCP, 200, 80, SYN, 0);
        let request = frame(TCP, 200, 80, ACK, 9);
        assert!(!downloads.admit(None, &opening));
        assert!(!downloads.admit(Some(1), &request));
        for passing in [&frame(UDP, 200, 53, 0, 9), &opening, &request] {
            assert!(downloads.admit(Some(1), passing));
        }
        for reply in
            [frame(TCP, 80, 200, SYN | ACK, 0), frame(TCP, 80, 200, ACK, 9), frame(UDP, 53, 200, 0, 9)]
        {
            assert!(!downloads.admit(Some(1), &reply));
        }
        assert!(!downloads.admit(None, &request));
        assert!(!downloads.admit(Some(2), &request));
    }

    #[test]
    fn handshakes_lookups_and_multicasts_are_no_data_for_a_peer() {
        assert!(is_data_for_peer(&frame(TCP, 80, 200, ACK, 1)));
        assert!(!is_data_for_peer(&frame(TCP, 80, 200, SYN | ACK, 0)));
        assert!(!is_data_for_peer(&frame(UDP, 200, 53, 0, 9)));
        let mut datagram = frame(UDP, 53, 200, 0, 9);
        assert!(is_data_for_peer(&datagram));
        datagram[0] = 1;
        assert!(!is_data_for_peer(&datagram));
    }
}
