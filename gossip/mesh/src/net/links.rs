//! Outbound connections: at most one per peer and channel.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quinn::{ClientConfig, Connection, ConnectionError, Endpoint, ServerConfig, VarInt};
use rand::SeedableRng;
use rand::rngs::StdRng;
use sustain_proto::NodeId;
use sustain_proto::wire::{Lane, Versions};
use tokio::time::Instant;

use crate::config::ClusterConfig;
use crate::config::tuning::Tuning;
use crate::error::{RequestError, StartError, TlsError};
use crate::identity::NodeKey;
use crate::net::channel::{Channel, LOGS_SINCE};
use crate::net::duplicates::Duplicates;
use crate::net::paths::{Paths, dial_address};
use crate::net::protocol::{Protocol, negotiated, version};
use crate::net::quic::{self, Endpoints};
use crate::net::reachability::Reachability;
use crate::net::tls::Pinned;
use crate::util::backoff::Backoff;

struct Link {
    config: Mutex<ClientConfig>,
    /// Held while dialling, so that concurrent callers share one attempt.
    dialling: tokio::sync::Mutex<()>,
    state: Mutex<LinkState>,
}

impl Link {
    fn close(&self, code: VarInt, reason: &[u8]) {
        if let Some((connection, _)) = self.state.lock().current.take() {
            connection.close(code, reason);
        }
    }
}

struct LinkState {
    current: Option<(Connection, Instant)>,
    backoff: Backoff,
    /// The earliest time for the next attempt, and the reason why the last one failed.
    pause: Option<(Instant, String)>,
}

/// All outbound connections.
pub struct Links {
    endpoints: Mutex<Option<Endpoints>>,
    /// The settings for accepting connections, in the wire versions that are spoken now.
    server: Mutex<ServerConfig>,
    paths: Arc<Paths>,
    reachability: Arc<Reachability>,
    links: Mutex<BTreeMap<(NodeId, Channel), Arc<Link>>>,
    key: NodeKey,
    duplicates: Arc<Duplicates>,
    tuning: Tuning,
    /// The wire versions that are spoken now, of those in `tuning`.
    versions: Mutex<Versions>,
    random: Mutex<StdRng>,
    /// Banned peers, with the end and the reason of each ban.
    barred: Mutex<BTreeMap<NodeId, (Instant, String)>>,
}

impl Links {
    pub(crate) fn new(
        (endpoints, server): (Endpoints, ServerConfig),
        config: &ClusterConfig,
        paths: Arc<Paths>,
        reachability: Arc<Reachability>,
        duplicates: Arc<Duplicates>,
        seed: u64,
    ) -> Self {
        Self {
            endpoints: Mutex::new(Some(endpoints)),
            server: Mutex::new(server),
            paths,
            reachability,
            links: Mutex::default(),
            key: config.key.clone(),
            duplicates,
            tuning: config.tuning.clone(),
            versions: Mutex::new(config.tuning.versions),
            random: Mutex::new(StdRng::seed_from_u64(seed)),
            barred: Mutex::default(),
        }
    }

    /// Adds a peer.
    ///
    /// # Errors
    /// Fails if TLS cannot be set up.
    pub fn add(&self, peer: NodeId) -> Result<(), StartError> {
        for channel in Channel::ALL {
            let state = LinkState {
                current: None,
                backoff: Backoff::new(self.tuning.retry_ms_min, self.tuning.retry_ms_max),
                pause: None,
            };
            let link = Link {
                config: Mutex::new(quic::client_config(&self.key, peer, channel, &self.tuning())?),
                dialling: tokio::sync::Mutex::new(()),
                state: Mutex::new(state),
            };
            self.links.lock().insert((peer, channel), Arc::new(link));
        }
        Ok(())
    }

    /// The wire versions that are spoken now.
    pub fn versions(&self) -> Versions {
        *self.versions.lock()
    }

    /// The settings for accepting a connection now.
    pub fn server_config(&self) -> ServerConfig {
        self.server.lock().clone()
    }

    fn tuning(&self) -> Tuning {
        Tuning { versions: self.versions(), ..self.tuning.clone() }
    }

    /// Dials and accepts only these wire versions from now on, and closes the outbound connections of older ones.
    pub fn restrict(&self, versions: Versions, pinned: Arc<Pinned>) -> Result<(), TlsError> {
        *self.versions.lock() = versions;
        let tuning = self.tuning();
        *self.server.lock() = quic::server_config(&self.key, pinned, &tuning)?;
        let links = self.links.lock().clone();
        for ((peer, channel), link) in links {
            *link.config.lock() = quic::client_config(&self.key, peer, channel, &tuning)?;
            if self.live(peer, channel).is_some_and(|connection| version(&connection) < versions.least()) {
                link.close(quic::CLOSE_VERSION, versions.to_text().as_bytes());
            }
        }
        Ok(())
    }

    /// Closes the connections to a peer, and refuses to dial it for `time`.
    pub fn bar(&self, peer: NodeId, time: Duration, code: VarInt, reason: &str) {
        self.barred.lock().insert(peer, (Instant::now() + time, reason.to_owned()));
        for channel in Channel::ALL {
            if let Some(link) = self.link(peer, channel) {
                link.close(code, reason.as_bytes());
            }
        }
    }

    /// The end and the reason of a peer's current ban.
    fn barred(&self, peer: NodeId) -> Option<(Instant, String)> {
        let mut barred = self.barred.lock();
        let found = barred.get(&peer).filter(|(until, _)| *until > Instant::now()).cloned();
        if found.is_none() {
            barred.remove(&peer);
        }
        found
    }

    /// If a peer's ban ends within `limit`, waits until it can be dialled again.
    pub async fn outlast_ban(&self, peer: NodeId, lane: Lane, limit: Duration) {
        if let Some((until, _)) = self.barred(peer).filter(|(until, _)| *until <= Instant::now() + limit) {
            tokio::time::sleep_until(until).await;
            // The connection that the ban closed has a retry delay of its own.
            tokio::time::sleep(self.pause(peer, lane).min(limit)).await;
        }
    }

    /// Forgets a peer and closes its connections.
    pub fn remove(&self, peer: NodeId, code: VarInt, reason: &[u8]) {
        self.barred.lock().remove(&peer);
        for channel in Channel::ALL {
            let old = self.links.lock().remove(&(peer, channel));
            if let Some(old) = old {
                old.close(code, reason);
            }
        }
    }

    fn link(&self, peer: NodeId, channel: Channel) -> Option<Arc<Link>> {
        self.links.lock().get(&(peer, channel)).cloned()
    }

    /// Returns the open connection, if any, without dialling.
    pub fn live(&self, peer: NodeId, channel: impl Into<Channel>) -> Option<Connection> {
        let link = self.link(peer, channel.into())?;
        let state = link.state.lock();
        let (connection, _) = state.current.as_ref()?;
        connection.close_reason().is_none().then(|| connection.clone())
    }

    /// Whether a peer is connected in a wire version that has [`Channel::Logs`].
    pub fn has_log_channel(&self, peer: NodeId) -> bool {
        self.live(peer, Lane::Control).is_some_and(|connection| version(&connection) >= LOGS_SINCE)
    }

    /// Returns the connection, dialling if necessary. Fails immediately while a retry delay is running.
    pub async fn get(&self, peer: NodeId, channel: impl Into<Channel>) -> Result<Connection, RequestError> {
        let channel = channel.into();
        let link = &self.link(peer, channel).ok_or(RequestError::UnknownNode { node: peer })?;
        if let Some(connection) = self.ready(peer, link)? {
            return Ok(connection);
        }
        let _dialling = link.dialling.lock().await;
        // Another caller may have dialled in the meantime.
        if let Some(connection) = self.ready(peer, link)? {
            return Ok(connection);
        }
        let endpoint = self.endpoints.lock().clone().ok_or(RequestError::Stopped)?.client;
        match self.dial(&endpoint, (peer, channel), link).await {
            Ok(connection) => {
                link.state.lock().current = Some((connection.clone(), Instant::now()));
                if self.link(peer, channel).is_none_or(|now| !Arc::ptr_eq(&now, link)) {
                    // The peer was removed during the dial.
                    link.close(quic::CLOSE_REPLACED, b"the peer was removed");
                } else if let Some((_, reason)) = self.barred(peer) {
                    link.close(quic::CLOSE_BANNED, reason.as_bytes());
                }
                Ok(connection)
            }
            Err(DialError::Unreachable(reason)) => Err(self.failed(peer, &mut link.state.lock(), reason)),
            Err(DialError::Versions(theirs)) => {
                let mismatch = self.versions().mismatch(theirs);
                drop(self.failed(peer, &mut link.state.lock(), mismatch.clone()));
                Err(RequestError::Version { node: peer, mismatch })
            }
        }
    }

    /// The remaining delay before the next attempt.
    pub fn pause(&self, peer: NodeId, lane: Lane) -> Duration {
        let pause = self.link(peer, lane.into()).and_then(|link| {
            // Notice a closed connection that no caller has asked for since it closed.
            let _ = self.ready(peer, &link);
            link.state.lock().pause.clone()
        });
        let pause = self.barred(peer).max(pause);
        pause.map_or(Duration::ZERO, |(until, _)| until.saturating_duration_since(Instant::now()))
    }

    /// Resets the backoff on all channels, because the peer has responded.
    pub fn answered(&self, peer: NodeId) {
        for channel in Channel::ALL {
            if let Some(link) = self.link(peer, channel) {
                let mut state = link.state.lock();
                state.backoff.succeeded();
                state.pause = None;
            }
        }
    }

    /// Prevents further dialling, closes all connections with the code for leaving, and returns the endpoints.
    pub fn leave(&self) -> Option<Endpoints> {
        let endpoints = self.endpoints.lock().take();
        self.close_all(quic::CLOSE_LEAVING, b"leaving");
        endpoints
    }

    /// Closes all connections. They can be dialled again.
    pub(crate) fn close_all(&self, code: VarInt, reason: &[u8]) {
        for link in self.links.lock().values() {
            link.close(code, reason);
        }
    }

    fn ready(&self, peer: NodeId, link: &Link) -> Result<Option<Connection>, RequestError> {
        if let Some((_, reason)) = self.barred(peer) {
            return Err(RequestError::Unreachable { node: peer, reason });
        }
        let mut state = link.state.lock();
        if let Some((connection, since)) = state.current.take() {
            let Some(reason) = connection.close_reason() else {
                state.current = Some((connection.clone(), since));
                return Ok(Some(connection));
            };
            // A peer refuses this node only after the connection appears established. Without a delay here, it would
            // be redialled in a tight loop.
            if since.elapsed() < Duration::from_millis(self.tuning.retry_ms_max) {
                return Err(self.failed(peer, &mut state, reason.to_string()));
            }
            state.backoff.succeeded();
        }
        match &state.pause {
            Some((until, reason)) if *until > Instant::now() => {
                Err(RequestError::Unreachable { node: peer, reason: reason.clone() })
            }
            _ => Ok(None),
        }
    }

    fn failed(&self, peer: NodeId, state: &mut LinkState, reason: String) -> RequestError {
        let pause_ms = state.backoff.failed(&mut *self.random.lock());
        state.pause = Some((Instant::now() + Duration::from_millis(pause_ms), reason.clone()));
        RequestError::Unreachable { node: peer, reason }
    }

    async fn dial(
        &self,
        endpoint: &Endpoint,
        (peer, channel): (NodeId, Channel),
        link: &Link,
    ) -> Result<Connection, DialError> {
        let failed = |error: String| DialError::Unreachable(error);
        let (mut config, address) = (link.config.lock().clone(), dial_address(peer));
        if quic::yields(channel.lane(), self.paths.real(address)) {
            quic::dial_yielding(&mut config, channel.lane(), &self.tuning);
        }
        let connecting = endpoint
            .connect_with(config, address, &self.duplicates.server_name())
            .map_err(|error| failed(error.to_string()))?;
        let work = async {
            let connection = connecting.await.map_err(|error| failed(error.to_string()))?;
            match negotiated(&connection) {
                Some(Protocol::NoCommonVersion) => Err(no_common_version(&connection.closed().await)),
                _ => Ok(connection),
            }
        };
        let limit = self.reachability.extend(Duration::from_millis(self.tuning.dial_timeout_ms));
        match tokio::time::timeout(limit, work).await {
            Ok(outcome) => outcome,
            Err(_) => Err(failed(format!("no answer from {}", self.paths.describe(peer)))),
        }
    }
}

/// The reason why a dial failed.
enum DialError {
    Unreachable(String),
    /// The peer supports only these wire versions, none of which this node supports.
    Versions(Versions),
}

/// Extracts the peer's versions from its close reason. A peer that refuses this node closes with a different code.
fn no_common_version(end: &ConnectionError) -> DialError {
    match end {
        ConnectionError::ApplicationClosed(close) if close.error_code == quic::CLOSE_VERSION => {
            let theirs = Versions::from_text(&close.reason);
            theirs.map_or_else(|| DialError::Unreachable(end.to_string()), DialError::Versions)
        }
        end => DialError::Unreachable(end.to_string()),
    }
}
