//! Writes a snapshot from a checkpoint's overlay, in the background.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, sync_channel};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use sustain_log::{Changes, Leader};
use sustain_proto::PackRef;
use sustain_store::{Push, PushError, PushReport, PushRequest, Store};

use super::ingest::ingest_unsaved;
use crate::limits;
use crate::service::commit::{Failure, FrozenDisk, SharedLog};

/// The parent of a snapshot is gone or damaged, so the snapshot must be read from the VM.
#[derive(Debug, thiserror::Error)]
#[error("the previous snapshot cannot be continued")]
pub(super) struct NoParent;

/// A snapshot that is being written from an overlay. Dropping it waits for the end.
pub(super) struct BackgroundPush(Option<JoinHandle<()>>, Receiver<Pushed>);

pub(super) type Pushed = Result<(PushReport, Changes), Failure>;

/// Begins a push. Waits up to `patience` while other work, such as the pruning of an older generation, holds the
/// service's snapshots.
pub(crate) fn begin_push(
    store: &Store,
    request: &PushRequest,
    patience: Duration,
) -> Result<Push, PushError> {
    unless_busy(patience, || store.begin_push(request.clone()))
}

/// Repeats the start of a push for up to `patience` while the store is busy.
pub(super) fn unless_busy(
    patience: Duration,
    begin: impl Fn() -> Result<Push, PushError>,
) -> Result<Push, PushError> {
    let began = Instant::now();
    loop {
        match begin() {
            Err(PushError::Busy { .. }) if began.elapsed() < patience => thread::sleep(limits::BUSY_PAUSE),
            outcome => return outcome,
        }
    }
}

/// What a snapshot is written from.
pub(super) struct Contents {
    pub(super) changes: Changes,
    pub(super) disk: Option<FrozenDisk>,
    /// The packs that its checkpoints have completed.
    pub(super) sealed: Vec<PackRef>,
}

/// Waits until this node's replica has the log so far, unless it does not follow, and returns its files of these packs.
fn own_files(log: &SharedLog, packs: Vec<PackRef>) -> Vec<(PackRef, PathBuf)> {
    let Some(find) = log.own_packs.get() else { return Vec::new() };
    let index = log.last_index();
    let is_behind = |leader: &Leader| {
        let voters = leader.voters();
        voters.iter().any(|own| own.node == leader.term().node && own.index < index && own.obstacle.is_none())
    };
    let began = Instant::now();
    while !packs.is_empty()
        && log.read(is_behind) == Some(true)
        && began.elapsed() < limits::RESTORE_POINT_WAIT
    {
        thread::sleep(limits::SAVING_POLL);
    }
    packs.into_iter().filter_map(|pack| Some((pack, find(pack.id)?))).collect()
}

fn push(store: &Store, request: &PushRequest, contents: Contents, log: &SharedLog) -> Pushed {
    let Contents { changes, disk, sealed } = contents;
    let sealed = own_files(log, sealed);
    let mut push = begin_push(store, request, limits::BUSY_PATIENCE)?;
    if !push.continues() {
        return Err(NoParent.into());
    }
    push.leave_half_the_cores();
    push.offer_packs(&sealed)?;
    changes.regions.iter().try_for_each(|(name, region)| ingest_unsaved(&mut push, name, region))?;
    if let Some((name, disk)) = &disk {
        push.ingest_changes(name, disk.source(), disk.changed())?;
        disk.check()?;
    }
    let report = push.commit()?;
    disk.iter().for_each(|(_, disk)| disk.stored());
    Ok((report, changes))
}

impl BackgroundPush {
    pub(super) fn start(
        store: Store,
        request: PushRequest,
        contents: Contents,
        log: Arc<SharedLog>,
    ) -> std::io::Result<Self> {
        let (sender, outcome) = sync_channel(1);
        let thread = thread::Builder::new().name("snapshot".to_owned()).spawn(move || {
            // The receiver outlives the thread.
            let _ = sender.send(push(&store, &request, contents, &log));
            log.wake_vm();
        })?;
        Ok(Self(Some(thread), outcome))
    }

    /// The outcome, if there is one within `wait`.
    pub(super) fn outcome(&self, wait: Duration) -> Option<Pushed> {
        match self.1.recv_timeout(wait) {
            Err(RecvTimeoutError::Timeout) => None,
            outcome => Some(outcome.unwrap_or_else(|_| Err("the snapshot's thread has failed".into()))),
        }
    }
}

impl Drop for BackgroundPush {
    fn drop(&mut self) {
        // A panic has been reported as the outcome.
        let _ = self.0.take().map(JoinHandle::join);
    }
}
