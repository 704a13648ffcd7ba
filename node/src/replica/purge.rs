//! Removes the data of purged services from this node. A purge is recorded as finished only when nothing is left, so a
//! crash or a long absence only delays it.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use sustain_base::error_chain;
use sustain_gossip::{Cluster, PurgeError};

use super::log::LogReplicas;
use super::observers::Observers;
use crate::definitions::{DefinitionError, Definitions, Purge};

/// The delay before a purge is tried again while other work on the service ends.
const BUSY_PAUSE: Duration = Duration::from_millis(100);

/// The delay before a purge is tried again after a failure.
const FAILURE_PAUSE: Duration = Duration::from_secs(10);

#[derive(Debug, thiserror::Error)]
enum Unfinished {
    #[error(transparent)]
    Data(#[from] PurgeError),
    #[error("cannot remove {0}")]
    Directory(PathBuf, #[source] io::Error),
    #[error("cannot remove its checkpoint log")]
    Log(#[source] io::Error),
    #[error(transparent)]
    Record(#[from] DefinitionError),
}

/// Carries out purges as they become known.
pub(crate) async fn run(definitions: Definitions, cluster: Cluster, logs: LogReplicas, observers: Observers) {
    let mut changes = definitions.watch();
    loop {
        let mut pause = Duration::MAX;
        for purge in definitions.purges() {
            let service = purge.name.clone();
            observers.remove(&service);
            match carry_out(&definitions, &cluster, logs.clone(), purge).await {
                Ok(()) => tracing::info!(%service, "purged"),
                Err(Unfinished::Data(PurgeError::Busy)) => pause = BUSY_PAUSE,
                Err(error) => {
                    tracing::warn!(%service, error = error_chain(&error), "cannot finish a purge; will retry");
                    pause = pause.min(FAILURE_PAUSE);
                }
            }
        }
        // `definitions` keeps the channel open.
        let _ = tokio::time::timeout(pause, changes.changed()).await;
    }
}

async fn carry_out(
    definitions: &Definitions,
    cluster: &Cluster,
    logs: LogReplicas,
    purge: Purge,
) -> Result<(), Unfinished> {
    cluster.purge(purge.name.clone(), purge.keys.clone()).await?;
    let definitions = definitions.clone();
    let finished = tokio::task::spawn_blocking(move || {
        logs.remove(&purge.name).map_err(Unfinished::Log)?;
        if let Some(run) = &purge.run {
            match std::fs::remove_dir_all(run) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                removed => removed.map_err(|error| Unfinished::Directory(run.clone(), error))?,
            }
        }
        Ok(definitions.finish_purge(purge)?)
    });
    finished.await.map_err(|_| PurgeError::Busy)?
}
