//! Passes `snapctl gc` and requests for a sync to the VM thread, one of each at a time, and keeps the result for the
//! node that polls for it.

use tokio::sync::oneshot::error::TryRecvError;
use tokio::sync::oneshot::{Receiver, Sender, channel};

use crate::exit;
use crate::failure::Failure;
use crate::service::errand::sync_and_answer;
use crate::service::types::requests::{Freed, Progress, Response};
use crate::service::vm::{VmCommand, VmThread};

/// The requests of one kind, by their IDs.
pub(super) struct Polled<T> {
    running: Option<(u64, Receiver<Result<T, String>>)>,
    last: Option<(u64, Result<T, String>)>,
}

impl<T> Default for Polled<T> {
    fn default() -> Self {
        Self { running: None, last: None }
    }
}

impl<T: Clone> Polled<T> {
    /// Returns the outcome of the request with this ID if it has ended, and begins it when no other is running.
    fn poll(
        &mut self,
        id: u64,
        vm: &VmThread,
        command: impl FnOnce(Sender<Result<T, String>>) -> VmCommand,
    ) -> Option<Result<T, String>> {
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
                return Some(outcome.clone());
            }
        }
        let (answer, outcome) = channel();
        if self.running.is_none() && vm.send(command(answer)) {
            self.running = Some((id, outcome));
        }
        None
    }
}

impl Polled<Freed> {
    pub(super) fn collect(&mut self, id: u64, vm: &VmThread) -> Response {
        match self.poll(id, vm, |answer| VmCommand::Collect { answer }) {
            None => Ok(Progress::Pending),
            Some(Ok(freed)) => Ok(Progress::Collected(freed)),
            Some(Err(why)) => Err(Failure::new(exit::BUSY, format!("nothing was collected: {why}"))
                .with_hint("`snapctl status` shows the state of the service")),
        }
    }
}

impl Polled<()> {
    pub(super) fn sync(&mut self, id: u64, vm: &VmThread) -> Response {
        match self.poll(id, vm, |answer| VmCommand::With(Box::new(|vm| sync_and_answer(vm, answer)))) {
            None => Ok(Progress::Pending),
            Some(Ok(())) => Ok(Progress::Synced),
            Some(Err(why)) => Err(Failure::new(exit::PARTIAL, why)),
        }
    }
}
