//! The faults, and what each of them excuses.

use super::Outcome;
use super::client::Client;
use super::node::Node;
use super::primary::{Checkpoint, Primary};
use super::world::{Bug, World};
use crate::goodbye;

impl World {
    pub(super) fn inject(&mut self) -> Outcome {
        let index = self.random.below(self.nodes.len());
        match self.random.below(40) {
            0..16 => self.cut(index, 0),
            16..26 if self.setup.has_failovers => return self.fail_over(),
            16..32 => return self.relocate(),
            32..36 => self.abort_move(),
            36 | 37 => self.restart(index),
            38 => self.cut(index, self.settings.grace_ms + 2_000),
            _ => self.power_cycle(),
        }
        Ok(())
    }

    /// The clients whose connections may still exist somewhere. One that has closed may linger at its entry node.
    fn affected(&mut self) -> impl Iterator<Item = &mut Client> {
        self.clients.iter_mut().filter(|client| self.nodes[client.node].entry.keeps(client.number))
    }

    /// Ends a tunnel, which either end may fail to notice.
    fn cut(&mut self, index: usize, away_ms: u64) {
        let node = &mut self.nodes[index];
        if let Some(tunnel) = node.tunnel.take().filter(|_| away_ms > 0 || self.random.one_in(2)) {
            self.primary.call(self.now_ms, |router, moment| router.detach(tunnel, moment));
        }
        if self.random.one_in(2) {
            node.entry.fence();
        }
        let connects_ms = self.now_ms + away_ms + self.random.below(150) as u64;
        node.connects_ms = node.connects_ms.filter(|_| away_ms == 0).or(Some(connects_ms));
        self.affected().filter(|it| it.node == index && away_ms > 0).for_each(|it| it.may_be_lost = true);
    }

    fn restart(&mut self, index: usize) {
        self.affected()
            .filter(|it| it.node == index)
            .for_each(|it| (it.has_left, it.is_closed) = (true, true));
        // Numbers start over, so the old ones must not be taken for those of new clients.
        self.clients.iter_mut().filter(|it| it.node == index).for_each(|it| it.number = 0);
        let is_merged = self.setup.is_merged && self.bug != Some(Bug::ReplaysMerged);
        self.nodes[index] = Node::new(self.random.next(), is_merged);
    }

    /// The power-off is stored before the guest starts again.
    fn power_cycle(&mut self) {
        self.former.push(self.primary.guest.served.clone());
        self.primary.power_cycle(self.seed, self.now_ms);
        self.clients.iter_mut().for_each(|client| client.may_be_lost = true);
        self.primary.capture(self.now_ms, true);
        self.checkpoints = vec![self.primary.store()];
    }

    fn fail_over(&mut self) -> Outcome {
        let count = self.checkpoints.len();
        let chosen = if self.random.one_in(2) { self.random.below(count) } else { count - 1 };
        let checkpoint = self.checkpoints[chosen].clone();
        if self.setup.is_sync {
            self.checkpoints = vec![checkpoint.clone()];
        } else {
            self.former.push(self.primary.guest.served.clone());
            self.clients.iter_mut().for_each(|client| client.may_be_lost = true);
        }
        self.restore(&checkpoint)
    }

    fn restore(&mut self, checkpoint: &Checkpoint) -> Outcome {
        let lost: Vec<usize> = self.clients.iter().map(|client| self.given(client.port)).collect();
        self.primary = Primary::restore(checkpoint, self.seed, self.random.next(), &self.settings)?;
        for (index, lost) in lost.into_iter().enumerate() {
            let given = self.given(self.clients[index].port);
            let client = &mut self.clients[index];
            (client.given_elsewhere, client.given_before) = (client.given_elsewhere.max(lost), given);
            client.was_restored |= !client.is_closed && given > 0;
        }
        for index in 0..self.nodes.len() {
            self.nodes[index].tunnel = None;
            self.cut(index, 0);
        }
        self.check_output()
    }

    fn freeze(&mut self) -> Checkpoint {
        let stamp = self.random.next();
        self.primary.call(self.now_ms, |router, moment| router.freeze(stamp, moment));
        self.primary.capture(self.now_ms, true);
        self.primary.store()
    }

    fn relocate(&mut self) -> Outcome {
        let checkpoint = self.freeze();
        let farewell = goodbye(self.primary.router.frozen().unwrap());
        for index in 0..self.nodes.len() {
            let node = &mut self.nodes[index];
            if node.tunnel.take().is_none() {
                // Without a goodbye, a merged service cannot tell a move from a failover.
                let is_merged = self.setup.is_merged;
                self.affected().filter(|it| it.node == index).for_each(|it| it.may_be_lost |= is_merged);
                continue;
            }
            // The node may learn of the new primary first, but only after the old one has welcomed it.
            if node.entry.is_attached() && self.random.one_in(2) {
                node.entry.fence();
            }
            let mut bytes = std::mem::take(&mut node.down);
            bytes.extend(farewell.iter().filter(|_| self.bug != Some(Bug::OmitsGoodbye)));
            node.receive(&bytes)?;
        }
        self.checkpoints = vec![checkpoint.clone()];
        self.restore(&checkpoint)
    }

    fn abort_move(&mut self) {
        let checkpoint = self.freeze();
        self.checkpoints.push(checkpoint);
        self.primary.router.thaw();
        (0..self.nodes.len()).for_each(|index| self.cut(index, 0));
    }
}
