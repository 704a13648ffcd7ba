//! What a node knows of where a service's lines parted: learnt from the store and from others, kept in the service's
//! folder, since the snapshots that say so go before the other side of a cut comes back.

use std::collections::BTreeSet;
use std::time::Duration;

use rand::seq::IndexedRandom;
use sustain_proto::wire::{Request, Response};
use sustain_proto::{Forks, Held, Stored};

use super::Merger;
use crate::logic::heads;
use crate::service::driver::Driver;
use crate::service::handle::Command;

impl Driver {
    /// The store has these snapshots, and these were merged, as the service's servers say. While there are several
    /// heads, others are asked what they know of forks: one of them at each look.
    pub(crate) fn look_for_heads(&mut self, stored: &[Stored], merged: &BTreeSet<Held>) {
        let merger = &mut self.merger;
        let is_news = merger.forks.learn(stored, self.machine.lineage());
        merger.heads = heads(stored, merged, &merger.forks.lineage(self.machine.lineage()));
        // Only a helper wants to know more.
        let is_enough = merger.heads.len() < 2 || merger.helper.is_none();
        if is_news {
            self.keep_forks();
        }
        let Some(peer) = self.peers.choose(&mut self.random).copied().filter(|_| !is_enough) else { return };
        let request = Request::Forks { service: self.service.clone() };
        let (cluster, own) = (self.cluster.clone(), self.own.clone());
        let timeout = Duration::from_millis(self.timing.claim_ms);
        self.tasks.spawn(async move {
            if let Ok(Response::Forks(forks)) = cluster.request(peer, request, timeout).await {
                let _ = own.send(Command::Forks(forks)).await;
            }
        });
    }

    /// Another node knows this of forks.
    pub(crate) fn learn_forks(&mut self, forks: &Forks) {
        if self.merger.forks.join(forks) {
            self.keep_forks();
        }
    }

    pub(crate) fn keep_forks(&mut self) {
        let Merger { file, forks, .. } = &mut self.merger;
        file.write(&self.tasks, forks);
    }
}
