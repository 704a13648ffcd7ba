//! The QUIC endpoints and their settings.

use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use quinn::{
    AsyncUdpSocket, ClientConfig, Endpoint, EndpointConfig, IdleTimeout, MtuDiscoveryConfig, ServerConfig,
    TransportConfig, VarInt,
};
use ring::rand::{SecureRandom, SystemRandom};
use rustix::net::sockopt;
use sustain_proto::NodeId;
use sustain_proto::join::JOIN_ALPN;
use sustain_proto::wire::Lane;

use crate::config::ClusterConfig;
use crate::config::tuning::Tuning;
use crate::error::{StartError, TlsError};
use crate::identity::NodeKey;
use crate::limits;
use crate::net::channel::{Channel, first_id_for_logs};
use crate::net::congestion::Congestion;
use crate::net::connection_ids::{RandomIds, tagged};
use crate::net::paths::{Paths, Side};
use crate::net::tls;

/// Close code: the node is shutting down.
pub const CLOSE_LEAVING: VarInt = VarInt::from_u32(1);
/// Close code: a newer connection replaces this one.
pub const CLOSE_REPLACED: VarInt = VarInt::from_u32(2);
/// Close code: the caller or the lane is unknown.
pub const CLOSE_REFUSED: VarInt = VarInt::from_u32(3);
/// Close code: the caller was removed from the cluster. The reason is the signed removal.
pub const CLOSE_REMOVED: VarInt = VarInt::from_u32(5);
/// Close code: no common wire version. The reason lists the versions of the closing node.
pub const CLOSE_VERSION: VarInt = VarInt::from_u32(6);
/// Close code: the peer is temporarily banned. The reason is a description of the violation.
pub const CLOSE_BANNED: VarInt = VarInt::from_u32(7);
/// Close code: another running process has the caller's key. The reason names the addresses of both.
pub(crate) const CLOSE_DUPLICATE: VarInt = VarInt::from_u32(8);
/// Stream code: the sender or the receiver aborted the stream.
pub const STREAM_ABANDONED: VarInt = VarInt::from_u32(4);

/// The two endpoints on a node's socket. The server receives only as long as the client exists.
#[derive(Clone)]
pub struct Endpoints {
    pub(crate) client: Endpoint,
    pub(crate) server: Endpoint,
}

impl Endpoints {
    pub(crate) fn new(
        udp: &Arc<dyn AsyncUdpSocket>,
        paths: &Paths,
        config: &ClusterConfig,
        server: ServerConfig,
    ) -> Result<Self, StartError> {
        let endpoint = |side: Side, server| {
            // The reset key is derived from the node key, so that a node that restarts after a crash can tell its
            // peers at once that their old connections are dead.
            let reset_key = config.key.derive("sustain 2026 quic stateless reset v1");
            let reset_key = ring::hmac::Key::new(ring::hmac::HMAC_SHA256, &reset_key);
            let (tag, mut seed) = (side.tag(config.key.node_id()), [0; 32]);
            SystemRandom::new().fill(&mut seed).map_err(|_| StartError::Random)?;
            let mut settings = EndpointConfig::new(Arc::new(reset_key));
            settings.cid_generator(move || Box::new(RandomIds::new(tag, seed)));
            let runtime = quinn::default_runtime().ok_or(StartError::NoRuntime)?;
            Endpoint::new_with_abstract_socket(
                settings,
                server,
                paths.endpoint_socket(udp.clone(), side),
                runtime,
            )
            .map_err(|source| StartError::Listen { address: config.listen, source })
        };
        Ok(Self { client: endpoint(Side::Client, None)?, server: endpoint(Side::Server, Some(server))? })
    }

    pub fn close(&self, code: VarInt, reason: &[u8]) {
        self.client.close(code, reason);
        self.server.close(code, reason);
    }

    /// Waits until the peers have acknowledged the close.
    pub async fn wait_idle(&self) {
        tokio::join!(self.client.wait_idle(), self.server.wait_idle());
    }
}

/// The sizes that the kernel has granted to a socket, which may be less than the node has asked for.
#[derive(Debug, Clone, Copy)]
pub struct SocketBuffers {
    /// The size of the receive buffer.
    pub receive_bytes: usize,
    /// The size of the send buffer.
    pub send_bytes: usize,
}

fn enlarge_buffers(socket: &UdpSocket) -> std::io::Result<SocketBuffers> {
    sockopt::set_socket_recv_buffer_size(socket, limits::SOCKET_BUFFER_BYTES)?;
    sockopt::set_socket_send_buffer_size(socket, limits::SOCKET_BUFFER_BYTES)?;
    // Linux reports twice the size, because it adds room for its own records: socket(7).
    Ok(SocketBuffers {
        receive_bytes: sockopt::socket_recv_buffer_size(socket)? / 2,
        send_bytes: sockopt::socket_send_buffer_size(socket)? / 2,
    })
}

/// Prepares a bound socket for QUIC.
pub fn socket(
    socket: UdpSocket,
    config: &ClusterConfig,
) -> Result<(Arc<dyn AsyncUdpSocket>, SocketBuffers), StartError> {
    let address = socket.local_addr().unwrap_or(config.listen);
    let listen = |source| StartError::Listen { address, source };
    socket.set_nonblocking(true).map_err(listen)?;
    let buffers = enlarge_buffers(&socket).map_err(listen)?;
    let runtime = quinn::default_runtime().ok_or(StartError::NoRuntime)?;
    Ok((runtime.wrap_udp_socket(socket).map_err(listen)?, buffers))
}

/// Gives an inbound connection a congestion setting of its own, and the stream window of `forward`.
pub fn with_congestion(
    mut server: ServerConfig,
    tuning: &Tuning,
    congestion: Arc<Congestion>,
    forward: Channel,
) -> Arc<ServerConfig> {
    let mut transport = inbound_transport(tuning);
    transport.stream_receive_window(VarInt::from_u32(forward.stream_window_bytes()));
    transport.congestion_controller_factory(congestion);
    server.transport_config(Arc::new(transport));
    Arc::new(server)
}

/// Whether the connections of a lane yield to other traffic. Loopback has no queue, only the noise of a busy CPU.
pub fn yields(lane: Lane, remote: SocketAddr) -> bool {
    lane == Lane::Bulk && !remote.ip().is_loopback()
}

/// Makes one dial yield to other traffic.
pub(crate) fn dial_yielding(config: &mut ClientConfig, lane: Lane, tuning: &Tuning) {
    let (mut transport, congestion) = (outbound_transport(lane.into(), tuning), Arc::<Congestion>::default());
    congestion.yield_to_others();
    transport.congestion_controller_factory(congestion);
    config.transport_config(Arc::new(transport));
}

/// Settings for accepting connections.
pub fn server_config(
    key: &NodeKey,
    pinned: Arc<tls::Pinned>,
    tuning: &Tuning,
) -> Result<ServerConfig, TlsError> {
    let mut server = ServerConfig::with_crypto(Arc::new(tls::server(key, pinned, tuning.versions)?));
    server
        .transport_config(Arc::new(inbound_transport(tuning)))
        .max_incoming(limits::HANDSHAKES_MAX)
        .incoming_buffer_size_total(limits::INCOMING_BUFFER_BYTES_MAX);
    Ok(server)
}

/// Settings for dialling one channel to a peer.
pub(crate) fn client_config(
    key: &NodeKey,
    peer: NodeId,
    channel: Channel,
    tuning: &Tuning,
) -> Result<ClientConfig, TlsError> {
    let mut config = ClientConfig::new(Arc::new(tls::client(key, peer, channel.lane(), tuning.versions)?));
    config.transport_config(Arc::new(outbound_transport(channel, tuning)));
    if channel == Channel::Logs {
        config.initial_dst_cid_provider(Arc::new(move || first_id_for_logs(peer, &mut rand::rng())));
    }
    Ok(config)
}

/// Settings for joining through a node that does not know this one yet.
pub(crate) fn join_config(key: &NodeKey, inviter: NodeId, tuning: &Tuning) -> Result<ClientConfig, TlsError> {
    let mut config =
        ClientConfig::new(Arc::new(tls::client_with_alpn(key, inviter, vec![JOIN_ALPN.to_vec()])?));
    config.transport_config(Arc::new(outbound_transport(Lane::Bulk.into(), tuning)));
    // The tag lets a relay pass the first packet on to the inviter.
    config.initial_dst_cid_provider(Arc::new(move || tagged(Side::Server.tag(inviter), &mut rand::rng())));
    Ok(config)
}

/// Allows the caller one request stream.
pub(crate) fn admit_one(connection: &quinn::Connection) {
    connection.set_max_concurrent_bi_streams(VarInt::from_u32(1));
}

fn outbound_transport(channel: Channel, tuning: &Tuning) -> TransportConfig {
    let lane = channel.lane();
    let mut transport = common_transport(tuning);
    // The only streams that the peer may open carry probe replies.
    let messages = if lane == Lane::Control { limits::CONTROL_STREAMS_MAX } else { 0 };
    transport
        .stream_receive_window(VarInt::from_u32(channel.stream_window_bytes()))
        .max_concurrent_bidi_streams(VarInt::from_u32(0))
        .max_concurrent_uni_streams(VarInt::from_u32(messages))
        .receive_window(VarInt::from_u32(window_bytes(lane)));
    transport
}

/// Before the handshake the lane isn't known, so a caller may open nothing; [`admit`] then opens the lane.
/// The stream window cannot change later, so all lanes get that of the forward lane. Packs are unaffected: they
/// travel towards the caller.
fn inbound_transport(tuning: &Tuning) -> TransportConfig {
    let mut transport = common_transport(tuning);
    transport
        .max_concurrent_bidi_streams(VarInt::from_u32(0))
        .max_concurrent_uni_streams(VarInt::from_u32(0))
        .stream_receive_window(VarInt::from_u32(limits::FORWARD_STREAM_WINDOW_BYTES))
        .receive_window(VarInt::from_u32(limits::CONTROL_WINDOW_BYTES));
    transport
}

/// Allows a known peer the streams and the window of its lane.
pub fn admit(connection: &quinn::Connection, lane: Lane) {
    let (requests, messages) = match lane {
        Lane::Control => (limits::CONTROL_STREAMS_MAX, limits::CONTROL_STREAMS_MAX),
        Lane::Bulk => (limits::BULK_STREAMS_MAX, limits::KEEPER_STREAMS_MAX),
        Lane::Forward => (limits::FORWARD_STREAMS_MAX, 0),
    };
    connection.set_receive_window(VarInt::from_u32(window_bytes(lane)));
    connection.set_max_concurrent_bi_streams(VarInt::from_u32(requests));
    connection.set_max_concurrent_uni_streams(VarInt::from_u32(messages));
}

fn window_bytes(lane: Lane) -> u32 {
    match lane {
        Lane::Control => limits::CONTROL_WINDOW_BYTES,
        Lane::Bulk => limits::DATA_WINDOW_BYTES,
        Lane::Forward => limits::FORWARD_WINDOW_BYTES,
    }
}

fn common_transport(tuning: &Tuning) -> TransportConfig {
    let mut transport = TransportConfig::default();
    // `Tuning::check` keeps the timeout within an hour, which fits a QUIC integer.
    let idle_ms = u32::try_from(tuning.idle_timeout_ms).unwrap_or(u32::MAX);
    let mut discovery = MtuDiscoveryConfig::default();
    discovery.upper_bound(limits::DATAGRAM_BYTES_MAX);
    transport
        .mtu_discovery_config(Some(discovery))
        .max_idle_timeout(Some(IdleTimeout::from(VarInt::from_u32(idle_ms))))
        .keep_alive_interval(Some(Duration::from_millis(tuning.keep_alive_ms)))
        .initial_rtt(Duration::from_millis(tuning.rtt_guess_ms))
        .send_window(u64::from(limits::DATA_WINDOW_BYTES))
        // Datagrams carry SWIM packets on the control lane. They are dropped if not read in time.
        .datagram_receive_buffer_size(Some(limits::DATAGRAM_BUFFER_BYTES))
        .datagram_send_buffer_size(limits::DATAGRAM_BUFFER_BYTES);
    transport
}
