//! The Unix socket of the admin API.

use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;

use tokio::net::UnixListener;
use tokio_util::sync::CancellationToken;

use super::routes::{AdminState, router};
use super::socket::{SocketAddress, listen};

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

/// Serves requests until cancelled.
pub(crate) async fn serve(listener: UnixListener, state: Arc<AdminState>, cancel: CancellationToken) {
    let serving = axum::serve(listener, router(state)).with_graceful_shutdown(cancel.cancelled_owned());
    if let Err(error) = serving.await {
        tracing::error!(%error, "the admin API failed");
    }
}
