//! Passes `snapctl gc` to the VM thread, one request at a time, and keeps the result for the node that polls for it.

use tokio::sync::oneshot::error::TryRecvError;
use tokio::sync::oneshot::{Receiver, channel};

use crate::exit;
use crate::failure::Failure;
use crate::service::types::requests::{Freed, Progress, Response};
use crate::service::vm::{VmCommand, VmThread};

#[derive(Default)]
pub(super) struct Collections {
    running: Option<(u64, Receiver<Result<Freed, String>>)>,
    last: Option<(u64, Result<Freed, String>)>,
}

impl Collections {
    /// Returns the progress of the collection with this ID, and begins it when no other is running.
    pub(super) fn poll(&mut self, id: u64, vm: &VmThread) -> Response {
        if let Some((running_id, outcome)) = &mut self.running {
            match outcome.try_recv() {
                Ok(outcome) => self.last = Some((*running_id, outcome)),
                Err(TryRecvError::Closed) => {
                    self.last = Some((*running_id, Err("its VM is being moved or replaced".to_owned())));
                }
                Err(TryRecvError::Empty) => {}
            }
        }
        if let Some((last_id, outcome)) = &self.last {
            self.running.take_if(|(running_id, _)| running_id == last_id);
            if *last_id == id {
                return outcome.clone().map(Progress::Collected).map_err(|why| {
                    Failure::new(exit::BUSY, format!("nothing was collected: {why}"))
                        .with_hint("`snapctl status` shows the state of the service")
                });
            }
        }
        let (answer, outcome) = channel();
        if self.running.is_none() && vm.send(VmCommand::Collect { answer }) {
            self.running = Some((id, outcome));
        }
        Ok(Progress::Pending)
    }
}
