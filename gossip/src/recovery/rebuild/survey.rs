//! Locates the fragments of packs, and fetches their fragment manifests.
//!
//! Fragment manifests are untrusted; the rebuilt pack is verified by hash. If peers use different manifests, the most
//! widely used one is tried first.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use sustain_base::error_chain;
use sustain_proto::limits::{MESSAGE_PACKS_MAX, MESSAGE_SHEETS_MAX};
use sustain_proto::wire::{HeldFragments, Request, Response};
use sustain_proto::{NodeId, PackId, PackRef, Sheet};
use tokio::task::JoinSet;

use super::lanes::Holders;
use crate::limits;
use crate::transfer::Transfers;
use crate::transfer::fan_out::{FanOut, Search};

/// The first half of a fragment manifest's hash.
pub(super) type SheetCheck = [u8; 16];

/// The fragments that peers have reported.
#[derive(Debug, Default)]
pub(super) struct Survey {
    held: BTreeMap<PackId, BTreeMap<SheetCheck, Holders>>,
    pub(super) answered: BTreeSet<NodeId>,
}

/// A pack's fragment manifest, and the holders of its fragments.
#[derive(Debug, Clone)]
pub(super) struct Source {
    pub(super) sheet: Sheet,
    pub(super) check: SheetCheck,
    pub(super) holders: Holders,
}

impl Survey {
    /// Queries peers for their fragments of these packs, until the search's scope has responded.
    pub(super) async fn take(
        transfers: &Arc<Transfers>,
        search: &mut Search,
        packs: &BTreeMap<PackId, PackRef>,
    ) -> Self {
        let ids: Vec<PackId> = packs.keys().copied().collect();
        let mut survey = Self::default();
        for ids in ids.chunks(MESSAGE_PACKS_MAX) {
            let mut query = FanOut::of_all(transfers, Request::HaveFragments { ids: ids.to_vec() });
            while let Some((peer, answer)) = query.next(search.scope).await {
                if let Ok(Response::Fragments { held }) = answer {
                    survey.note(peer, held, packs);
                }
            }
            search.close(&query);
        }
        survey
    }

    fn note(&mut self, peer: NodeId, held: Vec<HeldFragments>, packs: &BTreeMap<PackId, PackRef>) {
        self.answered.insert(peer);
        for HeldFragments { pack, sheet, indices } in held {
            if !packs.contains_key(&pack) {
                continue;
            }
            let sheets = self.held.entry(pack).or_default();
            // Bound the memory that untrusted responses can take.
            if sheets.len() >= limits::SHEETS_TRIED_MAX && !sheets.contains_key(&sheet) {
                continue;
            }
            let holders = sheets.entry(sheet).or_default();
            indices.into_iter().for_each(|index| _ = holders.entry(index).or_default().insert(peer));
        }
    }

    /// The untried manifest of a pack that the most peers use. Peers are counted because a single peer can claim any
    /// number of fragments.
    fn best(&self, pack: &PackId, tried: &BTreeSet<SheetCheck>) -> Option<(SheetCheck, &Holders)> {
        let sheets = self.held.get(pack)?.iter().filter(|(check, _)| !tried.contains(*check));
        let peers = |holders: &Holders| holders.values().flatten().collect::<BTreeSet<_>>().len();
        let best = sheets.max_by_key(|(check, holders)| (peers(holders), holders.len(), **check));
        best.map(|(check, holders)| (*check, holders))
    }

    /// The number of distinct fragments of a pack that peers have reported.
    pub(super) fn found(&self, pack: &PackId) -> usize {
        self.held
            .get(pack)
            .into_iter()
            .flat_map(|sheets| sheets.values().map(Holders::len))
            .max()
            .unwrap_or(0)
    }

    /// Fetches the best untried fragment manifest of each pack.
    pub(super) async fn sheets(
        &self,
        transfers: &Arc<Transfers>,
        packs: &BTreeMap<PackId, PackRef>,
        tried: &BTreeMap<PackId, BTreeSet<SheetCheck>>,
    ) -> BTreeMap<PackId, Source> {
        let none = BTreeSet::new();
        let mut lacking: BTreeMap<PackId, (SheetCheck, Holders, VecDeque<NodeId>)> = BTreeMap::new();
        for pack in packs.keys() {
            let Some((check, holders)) = self.best(pack, tried.get(pack).unwrap_or(&none)) else { continue };
            let peers: BTreeSet<NodeId> = holders.values().flatten().copied().collect();
            lacking.insert(*pack, (check, holders.clone(), peers.into_iter().collect()));
        }
        let mut sources = BTreeMap::new();
        // Each round asks one peer for each missing manifest.
        while !lacking.is_empty() {
            let mut of_peer: BTreeMap<NodeId, Vec<PackId>> = BTreeMap::new();
            lacking.retain(|pack, (.., peers)| {
                let next = peers.pop_front();
                next.is_some_and(|peer| {
                    of_peer.entry(peer).or_default().push(*pack);
                    true
                })
            });
            for (pack, bytes) in ask_sheets(transfers, of_peer).await {
                let Some((check, ..)) = lacking.get(&pack) else { continue };
                let Some(sheet) = packs.get(&pack).and_then(|pack| good(&bytes, *check, *pack)) else {
                    continue;
                };
                if let Some((check, holders, _)) = lacking.remove(&pack) {
                    sources.insert(pack, Source { sheet, check, holders });
                }
            }
        }
        sources
    }
}

/// Decodes a fragment manifest, if it has the requested hash and belongs to this pack.
fn good(bytes: &[u8], check: SheetCheck, pack: PackRef) -> Option<Sheet> {
    let is_it = blake3::hash(bytes).as_bytes().starts_with(&check);
    let sheet = Sheet::decode(bytes).ok().filter(|_| is_it)?;
    (sheet.check().is_ok() && sheet.pack == pack).then_some(sheet)
}

async fn ask_sheets(
    transfers: &Arc<Transfers>,
    of_peer: BTreeMap<NodeId, Vec<PackId>>,
) -> Vec<(PackId, Vec<u8>)> {
    let mut asking = JoinSet::new();
    let mut waiting: VecDeque<(NodeId, Vec<PackId>)> = VecDeque::new();
    for (peer, packs) in of_peer {
        waiting.extend(packs.chunks(MESSAGE_SHEETS_MAX).map(|packs| (peer, packs.to_vec())));
    }
    let mut came = Vec::new();
    loop {
        while asking.len() < limits::PEERS_ASKED_AT_ONCE {
            let Some((peer, packs)) = waiting.pop_front() else { break };
            let known = transfers.clone();
            asking.spawn(async move {
                let request = Request::GetSheets { packs: packs.clone() };
                match known.net.query(peer, &request).await {
                    Ok(Response::Sheets { sheets }) => packs.into_iter().zip(sheets).collect(),
                    Ok(_) => Vec::new(),
                    Err(error) => {
                        tracing::debug!(error = error_chain(&error), "cannot fetch fragment manifests");
                        Vec::new()
                    }
                }
            });
        }
        match asking.join_next().await {
            None => return came,
            Some(answer) => came.extend(answer.unwrap_or_default()),
        }
    }
}
