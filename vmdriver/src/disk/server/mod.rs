//! The disk server process.
//!
//! Its inputs are one directory and its standard descriptors. Descriptor 0 is the NBD listener, which the node also
//! holds so that clients can queue during a restart; 1 is the control connection; 2 is the log. The server exits when
//! the node closes the control connection.

mod engine;

use std::io;
use std::os::fd::AsFd;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use super::blocks::{BLOCK_SOCKET, Client};
use super::control::message::{CONTROL_VERSION, Reply, Request};
use super::control::socket::{receive, send};
use super::nbd;
use super::server::engine::Engine;
use super::storage::description::Description;
use super::storage::read_timeout::ReadTimeout;
use super::storage::stack::FreezeError;
use crate::limits::{DEMAND_PATIENCE, DRAIN_TIMEOUT};

/// Why the disk server failed.
#[derive(Debug, thiserror::Error)]
#[error("cannot {doing} of the disk in {}", dir.display())]
pub struct ServeError {
    doing: &'static str,
    dir: std::path::PathBuf,
    source: io::Error,
}

/// Serves the disk in this directory until the node stops the server or exits. Implements `snapctl disk-server`.
///
/// # Errors
/// If the directory contains no disk, or the process was not started by [`super::Disk`].
pub fn serve(dir: &Path) -> Result<(), ServeError> {
    let failed = |doing| move |source| ServeError { doing, dir: dir.to_owned(), source };
    let listener = io::stdin().as_fd().try_clone_to_owned().map(UnixListener::from);
    let listener = listener.map_err(failed("open the socket"))?;
    let control = io::stdout().as_fd().try_clone_to_owned().map(UnixStream::from);
    let control = control.map_err(failed("open the control connection"))?;
    let description = Description::load(dir).map_err(failed("read the description"))?;
    super::storage::reserve::establish(dir);
    let timeout = Arc::new(ReadTimeout::new(DEMAND_PATIENCE));
    let source = Box::new(Client::new(dir.join(BLOCK_SOCKET), Arc::clone(&timeout)));
    let engine = Engine::open(dir, &description, source, timeout);
    let engine = engine.map_err(failed("open the layers"))?;
    engine.start().map_err(failed("start the background threads"))?;
    let volume = Arc::clone(engine.volume());
    std::thread::Builder::new()
        .name("disk-accept".into())
        .spawn(move || nbd::serve(&listener, &volume))
        .map_err(failed("start the NBD server"))?;
    control_loop(&engine, &control).map_err(failed("read the control connection"))
}

/// Handles control requests until `Stop` or end of file.
fn control_loop(engine: &Arc<Engine>, control: &UnixStream) -> io::Result<()> {
    loop {
        let Some(request) = receive(control)? else { return Ok(()) };
        let is_last = request == Request::Stop;
        send(control, &answer(engine, request))?;
        if is_last {
            return Ok(());
        }
    }
}

fn answer(engine: &Arc<Engine>, request: Request) -> Reply {
    match request {
        Request::Hello { version: CONTROL_VERSION } | Request::Stop => Reply::Done,
        Request::Hello { version } => {
            Reply::Refused { reason: format!("unsupported version {version}; expected {CONTROL_VERSION}") }
        }
        Request::Status => Reply::Status(engine.status()),
        Request::FreezeWritten { layer, .. } if engine.skip_freeze(layer) => Reply::Unwritten,
        Request::Freeze { layer, streams } | Request::FreezeWritten { layer, streams } => {
            match engine.freeze(layer, streams) {
                Ok((active, stream_end)) => Reply::Frozen { active, stream_end },
                Err(FreezeError::Busy) => Reply::Busy,
                Err(error) => Reply::Refused { reason: sustain_base::error_chain(&error) },
            }
        }
        Request::Fold { layer } => {
            engine.fold(layer);
            Reply::Done
        }
        Request::FoldEvicting { layer, ranges } => {
            engine.fold_evicting(layer, ranges);
            Reply::Done
        }
        Request::Prefetch => match engine.prefetch() {
            Ok(()) => Reply::Done,
            Err(error) => Reply::Refused { reason: error.to_string() },
        },
        Request::Evict { ranges } => match engine.evict(ranges) {
            Ok(()) => Reply::Done,
            Err(error) => Reply::Refused { reason: error.to_string() },
        },
        Request::LimitReads { bytes } => Reply::Limited(engine.quota(bytes)),
        Request::TakeReads => Reply::Reads(std::mem::take(&mut *engine.volume().reads.lock()).ranges),
        Request::Hurry | Request::Drain => {
            engine.hurry(if request == Request::Drain { DRAIN_TIMEOUT } else { Duration::ZERO });
            Reply::Done
        }
    }
}
