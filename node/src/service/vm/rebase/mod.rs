//! Prepares a rebase on a separate thread, so that snapshots continue to be taken and to become durable.
//!
//! ```text
//! rebase thread:  write the new base ─▶ send its files to the peers ─▶ rewrite the snapshots taken meanwhile
//! VM thread:      snapshots on the old base ────────────────────────────────────────────────────────────────▶ commit
//! ```

mod pause;
mod staging;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::{io, thread};

use sustain_proto::{KeyId, ServiceName};
use sustain_store::{PreparedRebase, RebaseError, RebaseOptions, Store};
use tokio_util::sync::CancellationToken;

use self::pause::Interruption;
pub(crate) use self::staging::Staging;
pub(super) use self::staging::{ClusterStager, Stager};
use crate::limits;

/// Why a rebase begins.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Occasion {
    /// The generation has reached a threshold.
    Growth,
    /// There has been no rebase for long. This one is abandoned unless it frees far more than it sends.
    Age,
    /// An operator wants space back, whatever that costs.
    Collection,
}

/// A rebase that is being prepared. Dropping it cancels it.
pub(super) struct BackgroundRebase {
    pub(super) occasion: Occasion,
    interruption: Arc<Interruption>,
    hurry: CancellationToken,
    /// The key for new bases when the rebase began.
    key: Option<KeyId>,
    staging: Option<Arc<Staging>>,
    thread: Option<JoinHandle<Result<PreparedRebase, RebaseError>>>,
}

/// The key that will encrypt the service's next base.
pub(super) fn sealing_key(store: &Store, service: &ServiceName) -> Option<KeyId> {
    store.keys(service).keys.iter().find(|key| key.seals).map(|key| key.id)
}

/// Stages the rebase's files until little is left that the peers lack.
fn stage(
    store: &Store,
    prepared: &mut PreparedRebase,
    staging: &Staging,
    hurry: &CancellationToken,
    cancel: &Interruption,
) -> Result<(), RebaseError> {
    let mut sent = BTreeSet::new();
    for _ in 0..limits::REBASE_ROUNDS_MAX {
        let files = prepared.stage(cancel)?;
        let new_bytes: u64 = files.iter().filter(|file| sent.insert(file.id)).map(|file| file.bytes).sum();
        if new_bytes <= limits::REBASE_UNSTAGED_BYTES_MAX {
            break;
        }
        if !staging.stager.stage(staging.term, files.clone(), hurry) {
            // A file that was found damaged is written again by the next rebase.
            let is_whole = files.iter().all(|file| store.has_pack(&file.id));
            return if is_whole { Ok(()) } else { Err(RebaseError::Cancelled) };
        }
    }
    Ok(())
}

impl BackgroundRebase {
    /// Without `staging`, the peers fetch the new generation after the commit.
    pub(super) fn start(
        store: Store,
        service: ServiceName,
        options: RebaseOptions,
        occasion: Occasion,
        staging: Option<Staging>,
    ) -> io::Result<Self> {
        let interruption = Arc::new(Interruption::default());
        let cancel = interruption.clone();
        let hurry = CancellationToken::new();
        let staging = staging.map(Arc::new);
        let ahead = staging.clone().map(|staging| (staging, hurry.clone()));
        let key = sealing_key(&store, &service);
        let prepare = move || {
            let mut prepared = match occasion {
                Occasion::Growth | Occasion::Age => store.prepare_rebase_with(&service, options, &*cancel)?,
                Occasion::Collection => store.prepare_thorough_rebase(&service, options, &*cancel)?,
            };
            if occasion == Occasion::Age {
                let effect = prepared.preview()?;
                if effect.bytes_freed < 2 * effect.bytes_rewritten + limits::AGED_FREED_BYTES_MIN {
                    return Err(RebaseError::Cancelled);
                }
            }
            if let Some((staging, hurry)) = ahead {
                stage(&store, &mut prepared, &staging, &hurry, &cancel)?;
            }
            // The commit holds up snapshots for as long as it takes to rewrite the rest.
            for _ in 0..limits::REBASE_ROUNDS_MAX {
                if prepared.catch_up(&*cancel)? <= 1 {
                    break;
                }
            }
            Ok(prepared)
        };
        let thread = thread::Builder::new().name("rebase".to_owned()).spawn(prepare)?;
        Ok(Self { occasion, interruption, hurry, key, staging, thread: Some(thread) })
    }

    /// Whether the service's key has changed since the rebase began, so that another rebase must follow it.
    pub(super) fn has_old_key(&self, store: &Store, service: &ServiceName) -> bool {
        self.key != sealing_key(store, service)
    }

    /// Stops its work for a moment.
    pub(super) fn pause(&self) {
        self.interruption.pause();
    }

    /// Stops waiting for the peers.
    pub(super) fn hurry(&self) {
        self.hurry.cancel();
    }

    pub(super) fn staging(&self) -> Option<Arc<Staging>> {
        self.staging.clone()
    }

    /// Returns the outcome exactly once, after the thread has finished.
    pub(super) fn outcome(&mut self) -> Option<Result<PreparedRebase, RebaseError>> {
        let done = self.thread.take_if(|thread| thread.is_finished())?;
        // A panic in the thread is a bug, and is propagated.
        Some(done.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    }

    #[cfg(test)]
    pub(super) fn is_finished(&self) -> bool {
        self.thread.as_ref().is_some_and(JoinHandle::is_finished)
    }

    pub(super) fn is_cancelled(&self) -> bool {
        self.interruption.is_cancelled()
    }

    /// Cancels the rebase without waiting for it.
    pub(super) fn cancel(&self) {
        self.interruption.cancel();
        self.hurry();
    }
}

impl Drop for BackgroundRebase {
    /// Waits for the thread, so that an abandoned rebase neither holds the store nor blocks another rebase.
    fn drop(&mut self) {
        self.cancel();
        if let Some(thread) = self.thread.take()
            && thread.join().is_err()
        {
            tracing::error!("the rebase thread panicked");
        }
    }
}

#[cfg(test)]
mod tests;
