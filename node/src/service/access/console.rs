//! Reads and writes the guest's console. The VM keeps the history, so a reader has no state here.

use std::sync::Arc;
use std::time::Duration;

use sustain_base::error_chain;
use sustain_vmdriver::{Console, ControlError};
use tokio::sync::{Mutex, Semaphore};
use tokio::time::{Instant, sleep, timeout};

use super::protocol::{ACCESS_PART_BYTES, AccessReply, ConsolePart, Data};
use super::{POLL_WAIT, no_vm, pass_as_client, powered_off, unavailable};
use crate::exit;
use crate::failure::Failure;
use crate::service::handle::ServiceHandle;

/// Concurrent reads of one service's console. Each occupies a thread while it waits.
const READERS_MAX: usize = 16;

/// The pause before input is offered again to a guest that has not read earlier input.
const INPUT_RETRY: Duration = Duration::from_millis(20);

pub(super) struct ConsoleReaders {
    /// The console and its random ID. It is kept, because asking the VM's thread waits for a running snapshot.
    known: Mutex<Option<(u64, Arc<dyn Console>)>>,
    readers: Semaphore,
}

impl Default for ConsoleReaders {
    fn default() -> Self {
        Self { known: Mutex::default(), readers: Semaphore::new(READERS_MAX) }
    }
}

impl ConsoleReaders {
    async fn current(&self, handle: &ServiceHandle) -> Result<(u64, Arc<dyn Console>), Failure> {
        let mut known = self.known.lock().await;
        known.take_if(|(_, console)| console.read(u64::MAX, 1, Duration::ZERO).is_closed);
        if let Some(known) = &*known {
            return Ok(known.clone());
        }
        let console = handle.with_vm(|vm| vm.console()).await.ok_or_else(|| no_vm(handle))?;
        let console = console.ok_or_else(|| {
            Failure::new(exit::USAGE, format!("{} has no console, because it is not a VM", handle.name()))
                .with_hint("its output is in start.log, in the primary's directory `run`")
        })?;
        Ok(known.insert((rand::random(), console)).clone())
    }

    pub(super) async fn read(
        &self,
        handle: &ServiceHandle,
        id: Option<u64>,
        offset: u64,
    ) -> Result<AccessReply, Failure> {
        let _permit = self.readers.try_acquire().map_err(|_| {
            Failure::new(
                exit::BUSY,
                format!("the console of {} already has {READERS_MAX} readers", handle.name()),
            )
            .with_hint("detach one of them")
        })?;
        let (current, console) = self.current(handle).await?;
        let (offset, wait) = if id == Some(current) { (offset, POLL_WAIT) } else { (0, Duration::ZERO) };
        let read = move || {
            let output = console.read(offset, ACCESS_PART_BYTES, wait);
            let is_off = !output.is_closed && matches!(console.write(&[]), Err(ControlError::PoweredOff));
            (output, is_off)
        };
        let (output, is_off) = tokio::task::spawn_blocking(read).await.map_err(|_| no_vm(handle))?;
        if output.is_closed && output.bytes.is_empty() {
            return Err(no_vm(handle));
        }
        let (offset, bytes) = (output.offset, Data(output.bytes));
        Ok(AccessReply::Console(ConsolePart { console: current, node: String::new(), offset, bytes, is_off }))
    }

    /// Types only on the console that the caller sees, so that no keystroke reaches a guest in another state.
    pub(super) async fn write(
        &self,
        handle: &ServiceHandle,
        id: u64,
        bytes: &[u8],
    ) -> Result<AccessReply, Failure> {
        // The lock is held for long only while there is no console.
        let known = timeout(POLL_WAIT, self.known.lock()).await.ok().and_then(|known| known.clone());
        let Some((_, console)) = known.filter(|(current, _)| *current == id) else {
            return Ok(AccessReply::Unknown);
        };
        let failed = |error| match error {
            ControlError::PoweredOff => powered_off(handle),
            error => unavailable(error_chain(&error)),
        };
        console.write(&[]).map_err(failed)?;
        let deadline = Instant::now() + POLL_WAIT;
        loop {
            pass_as_client(handle, POLL_WAIT * 5).await?;
            let accepted = console.write(bytes).map_err(failed)?;
            if accepted > 0 || Instant::now() >= deadline {
                return Ok(AccessReply::Accepted(accepted as u64));
            }
            sleep(INPUT_RETRY).await;
        }
    }
}
