//! The Unix socket of the admin API, and the handler of each route.

use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;

use axum::serve::Listener;
use sustain_vmdriver::is_peer_unconfined;
use tokio::net::{UnixListener, UnixStream, unix};
use tokio_util::sync::CancellationToken;

use super::dispatch::Handlers;
use super::socket::{SocketAddress, listen};
use super::state::AdminState;
use super::{
    access, archive, copy, doctor, drain, gather, lifecycle, losses, membership, move_service, pins, resolve,
    routes, secrets, services, snapshots, status, update, upgrade, upkeep,
};

/// Binds the socket with mode 0600. Replaces a stale socket, but not one on which a daemon is listening.
pub(crate) fn bind(path: &Path) -> io::Result<UnixListener> {
    if SocketAddress::of(path).and_then(|address| address.connect()).is_ok() {
        return Err(io::Error::new(io::ErrorKind::AddrInUse, "another daemon is listening on it"));
    }
    match std::fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let listener = listen(path)?;
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o600))?;
    listener.set_nonblocking(true)?;
    UnixListener::from_std(listener)
}

/// Closes the connections of confined programs. They have the daemon's user, so the socket's mode admits them.
struct CheckedListener(UnixListener);

impl Listener for CheckedListener {
    type Io = UnixStream;
    type Addr = unix::SocketAddr;

    async fn accept(&mut self) -> (UnixStream, unix::SocketAddr) {
        loop {
            let (stream, address) = Listener::accept(&mut self.0).await;
            if is_peer_unconfined(&stream) {
                return (stream, address);
            }
            tracing::info!("the admin socket has refused a client that is confined or has exited");
        }
    }

    fn local_addr(&self) -> io::Result<unix::SocketAddr> {
        self.0.local_addr()
    }
}

/// Serves requests until cancelled.
pub(crate) async fn serve(listener: UnixListener, state: Arc<AdminState>, cancel: CancellationToken) {
    let router = handlers().into_router(state);
    let serving =
        axum::serve(CheckedListener(listener), router).with_graceful_shutdown(cancel.cancelled_owned());
    if let Err(error) = serving.await {
        tracing::error!(%error, "the admin API failed");
    }
}

pub(super) fn handlers() -> Handlers {
    let mut handlers = Handlers::default();
    handlers.query(routes::STATUS, status::status);
    handlers.query(routes::EVENTS, status::events);
    handlers.query(routes::HAS_GATEWAY, status::has_gateway);
    handlers.get(routes::ALLOWED, status::allowed);
    handlers.get(routes::HOSTS, super::capacity::hosts);
    handlers.post_with_query(routes::PUSH, snapshots::push);
    handlers.query(routes::LOG, snapshots::log);
    handlers.post(routes::SAVE, super::current::save);
    handlers.post(routes::VERIFY, snapshots::verify);
    handlers.post(routes::DRILL, snapshots::drill);
    handlers.post_with_query(routes::GATHER, gather::gather);
    handlers.query(routes::GATHER_PROGRESS, gather::progress);
    handlers.post(routes::REBASE, upkeep::rebase);
    handlers.post(routes::GC, upkeep::gc);
    handlers.post(routes::PIN, pins::pin);
    handlers.post(routes::UNPIN, pins::unpin);
    handlers.get(routes::PINS, pins::pins);
    handlers.post(routes::UPGRADE, upgrade::upgrade);
    handlers.post(routes::INVITE, membership::invite);
    handlers.post(routes::INVITE_WITNESS, membership::invite_witness);
    handlers.post(routes::INVITE_ENTRY, membership::invite_entry);
    handlers.post(routes::COMMON_CPU, super::common_cpu::find);
    handlers.post(routes::REMOVE, membership::remove);
    handlers.post(routes::COLLECT_SERVICE, upkeep::collect_service);
    handlers.get(routes::TIME_ZONE, super::time_zone::get);
    handlers.post(routes::SET_TIME_ZONE, super::time_zone::set);
    handlers.post(routes::SET_ADDRESS, super::address::set);
    handlers.get(routes::USAGE, super::capacity::usage);
    super::notifications::register(&mut handlers);
    handlers.post(routes::DRAIN, drain::drain);
    handlers.post(routes::DRAIN_PROGRESS, drain::progress);
    handlers.post(routes::UNDRAIN, drain::undrain);
    handlers.post(routes::MOVE, move_service::move_service);
    handlers.post(routes::COPY, copy::copy);
    handlers.post(routes::RESOLVE, resolve::resolve);
    handlers.post(routes::DECLARE_LOST, losses::declare);
    lifecycle::register(&mut handlers);
    update::register(&mut handlers);
    access::register(&mut handlers);
    archive::register(&mut handlers);
    doctor::register(&mut handlers);
    secrets::register(&mut handlers);
    services::register(&mut handlers);
    handlers
}
