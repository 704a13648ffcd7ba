//! Serves a bounded number of connections on a Unix socket, each on its own thread.

use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::{fs, io};

use super::label::Label;
use super::unix_socket;
use crate::limits::BLOCK_CONNECTIONS_MAX;

/// Serves one connection. The flag is set when the server has been dropped.
type Serve = dyn Fn(UnixStream, &AtomicBool) -> io::Result<()> + Send + Sync;

/// Accepts connections until dropped.
#[derive(Debug)]
pub(crate) struct SocketServer {
    socket: PathBuf,
    stopping: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl SocketServer {
    /// Starts serving on threads with this name, and replaces a stale socket file. Confined clients need this label.
    pub(crate) fn start(
        socket: &Path,
        name: &'static str,
        label: Label,
        serve: Arc<Serve>,
    ) -> io::Result<Self> {
        match fs::remove_file(socket) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        let listener = unix_socket::bind(socket)?;
        let stopping = Arc::new(AtomicBool::new(false));
        let stop = Arc::clone(&stopping);
        let thread = std::thread::Builder::new().name(name.into()).spawn(move || {
            accept(&listener, name, label, &serve, &stop);
        })?;
        Ok(Self { socket: socket.to_owned(), stopping, thread: Some(thread) })
    }
}

impl Drop for SocketServer {
    fn drop(&mut self) {
        self.stopping.store(true, Ordering::SeqCst);
        // Wake the accepting thread.
        if unix_socket::connect(&self.socket).is_ok()
            && let Some(thread) = self.thread.take()
        {
            let _ = thread.join();
        }
        let _ = fs::remove_file(&self.socket);
    }
}

fn accept(listener: &UnixListener, name: &str, label: Label, serve: &Arc<Serve>, stop: &Arc<AtomicBool>) {
    let open = Arc::new(AtomicUsize::new(0));
    for stream in listener.incoming() {
        if stop.load(Ordering::SeqCst) {
            return;
        }
        let Ok(stream) = stream else {
            // For example, out of descriptors. Avoid a busy loop.
            std::thread::sleep(crate::limits::POLL_INTERVAL);
            continue;
        };
        if !label.admits(&stream) {
            continue;
        }
        if open.fetch_add(1, Ordering::SeqCst) >= BLOCK_CONNECTIONS_MAX {
            open.fetch_sub(1, Ordering::SeqCst);
            continue;
        }
        let serve = Arc::clone(serve);
        let count = Arc::clone(&open);
        let stop = Arc::clone(stop);
        let thread = std::thread::Builder::new().name(name.into()).spawn(move || {
            // After any error the client reconnects if it needs to.
            let _ = serve(stream, &stop);
            count.fetch_sub(1, Ordering::SeqCst);
        });
        if thread.is_err() {
            open.fetch_sub(1, Ordering::SeqCst);
        }
    }
}
