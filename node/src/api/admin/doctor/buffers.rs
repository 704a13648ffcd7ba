//! Logic: judges the buffers that the kernel has granted to the cluster's socket.

use sustain_gossip::SocketBuffers;
use sustain_gossip::limits::SOCKET_BUFFER_BYTES;
use sustain_proto::human::Size;

use super::finding::Finding;

pub(super) fn judge(SocketBuffers { receive_bytes, send_bytes }: SocketBuffers) -> Finding {
    let what = format!(
        "the cluster's socket has {} for receiving and {} for sending",
        Size(receive_bytes as u64),
        Size(send_bytes as u64)
    );
    if receive_bytes.min(send_bytes) >= SOCKET_BUFFER_BYTES {
        return Finding::ok("buffers", what);
    }
    Finding::warning(
        "buffers",
        format!("{what}; with less than {}, bursts of packets are lost", Size(SOCKET_BUFFER_BYTES as u64)),
        "`sudo sysctl net.core.rmem_max=4194304 net.core.wmem_max=4194304`, on the host if this is a container; then \
         restart the node",
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::admin::doctor::Level;

    #[test]
    fn the_kernels_default_limit_is_a_warning() {
        let level = |receive_bytes, send_bytes| judge(SocketBuffers { receive_bytes, send_bytes }).level;
        assert_eq!(level(2 << 20, 2 << 20), Level::Ok);
        assert_eq!([level(212_992, 2 << 20), level(2 << 20, 212_992)], [Level::Warning; 2]);
    }
}
