//! Logic: the frames that need no commit while an update downloads, or mounts volumes from a file server.
//!
//! They belong to address resolution, to DNS queries, and to the TCP connections that the guest has opened in that
//! time or has with such a server. Its clients and its other connections still wait, because the update may be undone.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use super::packet::{Flow, Purpose, purpose};
use crate::spec::hold::Passage;

/// The connections of one update. Further ones wait.
const CONNECTIONS_MAX: usize = 16_384;

/// The ports of rpcbind, NetBIOS, SMB and NFS.
const FILE_SERVER_PORTS: [u16; 4] = [111, 139, 445, 2049];

/// The ports from which the appliance's kernel calls NFS servers. They end below those of IMAPS and POP3S.
const RPC_PORTS: RangeInclusive<u16> = 665..=992;

/// The first port that Linux chooses for an outgoing connection.
const EPHEMERAL_PORT_MIN: u16 = 32_768;

/// Whether the guest is the client of a file server in this connection, and not a server itself.
fn leads_to_file_server(flow: Flow) -> bool {
    let port = flow.guest_port();
    FILE_SERVER_PORTS.contains(&flow.peer_port()) && (RPC_PORTS.contains(&port) || port >= EPHEMERAL_PORT_MIN)
}

#[derive(Debug, Default)]
pub(super) struct Downloads {
    /// The update in which the connections were opened.
    update: u64,
    opened: BTreeSet<Flow>,
}

impl Downloads {
    /// Whether the frame may leave at once. `passage` describes the update that is on trial now.
    pub(super) fn admit(&mut self, passage: Option<Passage>, frame: &[u8]) -> bool {
        let Some(Passage { update, may_download, has_shares }) = passage else { return false };
        if std::mem::replace(&mut self.update, update) != update {
            self.opened.clear();
        }
        // The mount daemon of NFS 3 has no fixed port.
        let may_open = |flow: Flow| may_download || (has_shares && RPC_PORTS.contains(&flow.guest_port()));
        match purpose(frame) {
            Purpose::Lookup => true,
            Purpose::Opening(flow) | Purpose::Segment { flow, .. }
                if has_shares && leads_to_file_server(flow) =>
            {
                true
            }
            Purpose::Opening(flow) if may_open(flow) && self.opened.len() < CONNECTIONS_MAX => {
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

    fn downloading(update: u64) -> Option<Passage> {
        Some(Passage { update, may_download: true, has_shares: false })
    }

    fn frame(protocol: u8, from: u16, to: u16, flags: u8, data_bytes: u8) -> Vec<u8> {
        let ip = [0x45, 0, 0, 40 + data_bytes, 0, 0, 0, 0, 64, protocol, 0, 0, 192, 0, 2, 1, 192, 0, 2, 2];
        let rest = [0, 0, 0, 0, 0, 0, 0, 0, 0x50, flags, 0, 0, 0, 0, 0, 0];
        let transport = [&from.to_be_bytes()[..], &to.to_be_bytes(), &rest].concat();
        [&[2; 12][..], &[8, 0], &ip, &transport, &vec![0; data_bytes.into()]].concat()
    }

    #[test]
    fn only_lookups_and_the_connections_of_this_update_pass() {
        let mut downloads = Downloads::default();
        let opening = frame(TCP, 200, 80, SYN, 0);
        let request = frame(TCP, 200, 80, ACK, 9);
        assert!(!downloads.admit(None, &opening));
        assert!(!downloads.admit(downloading(1), &request));
        for passing in [&frame(UDP, 200, 53, 0, 9), &opening, &request] {
            assert!(downloads.admit(downloading(1), passing));
        }
        for reply in
            [frame(TCP, 80, 200, SYN | ACK, 0), frame(TCP, 80, 200, ACK, 9), frame(UDP, 53, 200, 0, 9)]
        {
            assert!(!downloads.admit(downloading(1), &reply));
        }
        assert!(!downloads.admit(None, &request));
        assert!(!downloads.admit(downloading(2), &request));
    }

    #[test]
    fn an_update_with_shares_reaches_only_file_servers() {
        let mut downloads = Downloads::default();
        let passage = Some(Passage { update: 1, may_download: false, has_shares: true });
        for (from, to, flags, passes) in [
            (700, 2049, ACK, true),
            (40_000, 445, ACK, true),
            (701, 20_048, ACK, false),
            (701, 20_048, SYN, true),
            (701, 20_048, ACK, true),
            (40_000, 25, SYN, false),
            (993, 2049, ACK, false),
            (443, 2049, ACK, false),
        ] {
            assert_eq!(downloads.admit(passage, &frame(TCP, from, to, flags, 9)), passes, "{from} to {to}");
        }
        assert!(!downloads.admit(downloading(2), &frame(TCP, 700, 2049, ACK, 9)));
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
