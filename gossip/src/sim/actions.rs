//! Logic: performs the actions of simulated nodes.

use std::collections::BTreeSet;
use std::sync::Arc;

use rand::RngExt;
use sustain_proto::{NodeId, PackId};

use super::NodeNumber;
use super::check::Observation;
use super::trace::Note;
use super::world::{Mutant, Scheduled, World};
use crate::replication::logic::{Action, Branch, Catalog, Event, Message, Part, Request, codec};

/// The maximum duration of a sync, plus one millisecond per 200 KB.
const SYNC_MS: u64 = 20;

impl World {
    pub(super) fn act(&mut self, node: NodeNumber, incarnation: u64, action: Action) {
        match action {
            Action::Send { to, message } => self.send(node, to, message),
            Action::Serve { to, request, part, range } => {
                self.serve(node, incarnation, to, request, part, range)
            }
            Action::Sync { part } => {
                let bytes = self.bytes_of(node, &part);
                let takes_ms = self.random.random_range(1..=SYNC_MS) + bytes / 200_000;
                if self.mutant == Some(Mutant::AcknowledgesBeforeSync) {
                    self.after(0, Scheduled::Event(node, incarnation, Event::Synced { part }));
                }
                self.after(takes_ms, Scheduled::Synced { node, incarnation, part });
            }
            Action::Make { part, from } => {
                let takes_ms = self.random.random_range(1..=50);
                self.after(takes_ms, Scheduled::Made { node, incarnation, part, from });
            }
            Action::Drop { .. } if self.mutant == Some(Mutant::NeverDrops) => {}
            Action::Drop { part } => {
                self.note(node, Note::Dropped(part));
                if self.disks.drop_part(node, &part) {
                    self.check(&Observation::Dropped(part));
                }
            }
            Action::Keep { claim } => {
                self.note(node, Note::Claimed(claim.index, claim.moving));
                self.disks.of(node).claim = Some(claim);
                self.check(&Observation::Claimed(node));
            }
            Action::Remember { catalog } => {
                self.remember(node, catalog);
                self.read_lists_soon(node, incarnation);
            }
            Action::Forget { service, term } => {
                self.note(node, Note::Other("forgets a branch"));
                self.disks.of(node).catalogs.remove(&Branch { service, term });
                self.check(&Observation::Forgotten(node));
            }
            Action::Level { id, level, .. } => {
                self.note(node, Note::Level(id, level));
                self.on_level(node, id, level);
            }
            Action::Misbehaved { node: by, what } => {
                let by = self.numbers.get(&by).copied().unwrap_or(0);
                self.note(node, Note::Fault(what));
                self.check(&Observation::Accused(by, what));
            }
            Action::TooMuch { what, .. } => self.note(node, Note::Fault(what)),
        }
    }

    fn read_lists_soon(&mut self, node: NodeNumber, incarnation: u64) {
        if self.replicator_of(node).is_some_and(|replicator| replicator.unread_lists().next().is_some()) {
            self.after(1, Scheduled::ReadLists(node, incarnation));
        }
    }

    fn remember(&mut self, node: NodeNumber, catalog: Arc<Catalog>) {
        if self.mutant == Some(Mutant::DropsLosers) {
            let new: BTreeSet<PackId> = catalog.packs().into_iter().map(|pack| pack.id).collect();
            let (service, term) = (&catalog.service, catalog.version.term);
            let others = self.disks.of(node).catalogs.values();
            let lesser = others.filter(|other| other.service == *service && other.version.term < term);
            let lesser = lesser.flat_map(|other| other.packs());
            let lost: BTreeSet<PackId> =
                lesser.map(|pack| pack.id).filter(|pack| !new.contains(pack)).collect();
            let parts = self.disks.of(node).synced().map(|(part, _)| part);
            let parts: Vec<Part> = parts.filter(|part| lost.contains(&part.pack)).collect();
            for part in parts {
                self.disks.drop_part(node, &part);
                self.check(&Observation::Dropped(part));
            }
        }
        self.disks.of(node).catalogs.insert(catalog.line(), catalog);
    }

    fn bytes_of(&self, node: NodeNumber, part: &Part) -> u64 {
        let replicator = self.nodes.get(&node).and_then(|node| node.replicator.as_ref());
        let pack = replicator.and_then(|replicator| replicator.pack(&part.pack));
        pack.map_or(0, |pack| pack.part_bytes(part.which))
    }

    /// Records the size of a catalog message, and that of the complete catalog.
    fn measure(&mut self, from: NodeNumber, message: &Message, catalog: &Catalog) {
        let whole = self.whole_bytes.get(&catalog.version).copied().or_else(|| {
            let catalog = self.replicator_of(from)?.catalog_of_line(&catalog.line())?;
            let bytes = codec::encode_catalog(catalog).map_or(0, |bytes| bytes.len() as u64);
            self.whole_bytes.insert(catalog.version, bytes);
            Some(bytes)
        });
        self.catalog_bytes.0 += codec::encode(message).map_or(0, |bytes| bytes.len() as u64);
        self.catalog_bytes.1 += whole.unwrap_or(0);
    }

    fn send(&mut self, from: NodeNumber, to: NodeId, message: Message) {
        let (to_id, to) = (to, self.numbers.get(&to).copied());
        let Some(to) = to else { return };
        if let (Some(Mutant::DropsUnasked), Message::Report(report)) = (self.mutant, &message) {
            let Some(incarnation) = self.nodes.get(&from).map(|node| node.incarnation) else { return };
            let (service, number) = (report.service.clone(), report.number);
            let message =
                Message::Counted { service, term: report.term, life: report.life, number, spread_to: 0 };
            self.after(0, Scheduled::Event(from, incarnation, Event::Message { from: to_id, message }));
        }
        if let Message::Catalog(page) = &message {
            self.measure(from, &message, &page.catalog);
        }
        if let Message::Report(report) = &message {
            self.on_report_sent(from, report);
        }
        let is_gossip = matches!(message, Message::Digest { .. } | Message::SignedClaims { .. });
        if is_gossip && self.mutant == Some(Mutant::KeepsNewsToItself) {
            return;
        }
        let Some(node) = self.nodes.get(&to) else { return };
        let incarnation = node.incarnation;
        let Some(from_id) = self.nodes.get(&from).map(|node| node.id) else { return };
        let arrivals: Vec<u64> = self.net.message_ms(&mut self.random, from, to).collect();
        let receipt = match (&message, self.nodes.get_mut(&from).and_then(|node| node.replicator.as_mut())) {
            (Message::Report(report), Some(replicator)) => replicator.receipt(report),
            _ => None,
        };
        for after_ms in arrivals {
            let event = Event::Message { from: from_id, message: message.clone() };
            let receipt = receipt.clone().map(|receipt| Scheduled::Receipt(to, incarnation, receipt));
            self.after(after_ms, receipt.unwrap_or(Scheduled::Event(to, incarnation, event)));
        }
    }

    fn serve(
        &mut self,
        node: NodeNumber,
        incarnation: u64,
        to: NodeId,
        request: Request,
        part: Part,
        range: (u64, u64),
    ) {
        let Some(receiver) = self.numbers.get(&to).copied() else { return };
        let Some(to_incarnation) = self.nodes.get(&receiver).map(|node| node.incarnation) else { return };
        let bytes = range.1 - range.0;
        let (sent_ms, arrives_ms) =
            self.net.transfer_ms(&mut self.random, self.now_ms, (node, receiver), bytes);
        self.note(node, Note::Served(receiver, part, bytes));
        self.check(&Observation::Served(node, part, bytes));
        if self.mutant != Some(Mutant::NeverDoneServing) {
            self.after(
                sent_ms - self.now_ms,
                Scheduled::Event(node, incarnation, Event::Served { to, request }),
            );
        }
        let arrival = Scheduled::Arrive {
            to: receiver,
            incarnation: to_incarnation,
            from: (node, incarnation),
            request,
            part,
            range,
        };
        self.after(arrives_ms - self.now_ms, arrival);
    }

    /// Delivers a transfer, unless the sender has crashed or the link is partitioned.
    pub(super) fn arrive(
        &mut self,
        (to, incarnation): (NodeNumber, u64),
        (from, from_incarnation): (NodeNumber, u64),
        request: Request,
        part: Part,
        range: (u64, u64),
    ) {
        if !self.is_incarnation(to, incarnation) {
            return;
        }
        let is_awaited = self
            .nodes
            .get(&to)
            .and_then(|node| node.replicator.as_ref())
            .is_some_and(|replicator| replicator.awaits(request));
        if !is_awaited {
            return;
        }
        let is_broken = self.random.random_bool(self.net.link.broken);
        if !self.is_incarnation(from, from_incarnation)
            || self.net.is_blocked(from, to)
            || self.is_unreadable(from, &part)
        {
            return self.deliver(to, Event::Failed { request });
        }
        if self.nodes.get(&from).is_some_and(|node| node.is_liar) {
            return self.deliver(to, Event::Wrong { request });
        }
        let end = if is_broken { range.0 + (range.1 - range.0) / 2 } else { range.1 };
        if end > range.0 {
            self.disks.of(to).write(part, (range.0, end));
            self.note(to, Note::Bytes(part, end - range.0));
            self.check(&Observation::Fetched(to, part, end - range.0));
            let is_halved = self.mutant == Some(Mutant::TakesHalfForWhole);
            let reported_end = if is_halved { 2 * end - range.0 } else { end };
            self.deliver(to, Event::Fetched { request, range: (range.0, reported_end), is_last: !is_broken });
        }
        if is_broken {
            self.deliver(to, Event::Failed { request });
        }
    }

    pub(super) fn synced(&mut self, node: NodeNumber, incarnation: u64, part: Part) {
        let bytes = self.bytes_of(node, &part);
        let is_written = self.nodes.get(&node).is_some_and(|node| node.is_liar)
            || self.disks.get(node).is_some_and(|disk| disk.is_written(&part, bytes));
        if !self.is_incarnation(node, incarnation) {
            return;
        }
        if !is_written && self.mutant.is_none() {
            return;
        }
        self.note(node, Note::Synced(part));
        if is_written && !self.nodes.get(&node).is_some_and(|node| node.is_liar) {
            self.disks.sync(node, part, bytes);
        }
        self.deliver(node, Event::Synced { part });
        self.read_lists_soon(node, incarnation);
        self.check(&Observation::Synced(node));
    }

    pub(super) fn made(&mut self, node: NodeNumber, incarnation: u64, part: Part, from: &[Part]) {
        if !self.is_incarnation(node, incarnation) {
            return;
        }
        let disk = self.disks.get(node);
        let is_written = |of: &Part| disk.is_some_and(|disk| disk.is_written(of, self.bytes_of(node, of)));
        let is_liar = self.nodes.get(&node).is_some_and(|node| node.is_liar);
        if !is_liar && !from.iter().all(is_written) {
            return self.deliver(node, Event::NotMade { part });
        }
        let bytes = self.bytes_of(node, &part);
        self.disks.of(node).write(part, (0, bytes));
        self.note(node, Note::Made(part));
        self.deliver(node, Event::Made { part });
    }
}
