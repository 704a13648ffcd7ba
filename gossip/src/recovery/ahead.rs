//! Opens a snapshot while its packs are on their way, so that what has come can be written already.

use std::collections::BTreeSet;
use std::sync::Arc;

use sustain_proto::SnapshotId;
use sustain_store::{ForeignDirectory, Later, Partial, SnapshotReader, error_chain};

use crate::limits;
use crate::recovery::gather::{self, Packs};
use crate::recovery::start::{ask_all, directories};
use crate::transfer::Transfers;
use crate::transfer::fan_out::{Ring, Search};

/// Is given the snapshot when it can be opened, at most once.
pub(crate) type Opened = Box<dyn FnOnce(SnapshotReader) + Send>;

/// Hands over the snapshot as soon as its indexes are here, while somebody else fetches its packs. It never does where
/// little is lacking, or a pack is only to be had as fragments; nor if something is wrong, which shows in the end.
pub(crate) async fn open(
    transfers: &Arc<Transfers>,
    id: SnapshotId,
    (manifests, lacking): (&[Vec<u8>], &Packs),
    opened: Opened,
) {
    if lacking.values().map(|pack| pack.bytes).sum::<u64>() < limits::OPENED_AHEAD_BYTES_MIN {
        return;
    }
    let Ok((holders, _)) = ask_all(&mut Search::new(Ring::All), transfers, id, lacking).await else { return };
    if holders.len() < lacking.len() {
        return;
    }
    let Some(given) = directories(transfers, lacking, &holders, &BTreeSet::new()).await else { return };
    let directories: Vec<ForeignDirectory> = given.into_iter().map(|(_, directory)| directory).collect();
    loop {
        let (store, manifests, directories) =
            (transfers.store.clone(), manifests.to_vec(), directories.clone());
        let partial = transfers
            .net
            .tasks
            .blocking(move || store.open_partial(&manifests, &directories, Later::Packs))
            .await;
        let mut awaited: Packs = match partial {
            Ok(Ok(Partial::Open(reader))) => return opened(*reader),
            Ok(Ok(Partial::Lacking(packs))) => packs.into_iter().map(|pack| (pack.id, pack)).collect(),
            Ok(Err(error)) => {
                tracing::debug!(error = error_chain(&error), "a snapshot is only opened when it is here");
                return;
            }
            Err(_) => return,
        };
        while !awaited.is_empty() {
            tokio::time::sleep(limits::OPENED_AHEAD_LOOK).await;
            let Ok(left) = gather::not_here(transfers, id, awaited).await else { return };
            awaited = left;
        }
    }
}
