//! Logic: the table of inodes that the kernel references, with their lookup counts.

use std::collections::HashMap;

use super::node::{Node, ROOT};
use crate::limits;

#[derive(Debug)]
struct Known {
    node: Node,
    key: String,
    /// The kernel's lookup count.
    lookups: u64,
}

/// Inodes by number.
#[derive(Debug, Default)]
pub(crate) struct Inodes {
    known: HashMap<u64, Known>,
}

/// An inode cannot be registered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum InodeFault {
    /// The table is full.
    TooMany,
    /// Another key hashes to the same number, which is vanishingly unlikely.
    Collision,
}

impl Inodes {
    /// The node with this inode number.
    pub(crate) fn get(&self, number: u64) -> Option<Node> {
        if number == ROOT {
            return Some(Node::Root);
        }
        self.known.get(&number).map(|known| known.node.clone())
    }

    /// Counts a lookup of `node`. Returns its number and the registered node.
    pub(crate) fn register(&mut self, node: Node) -> Result<(u64, Node), InodeFault> {
        let (number, key) = (node.number(), node.key());
        if let Some(known) = self.known.get_mut(&number) {
            if known.key != key {
                return Err(InodeFault::Collision);
            }
            known.lookups += 1;
            return Ok((number, known.node.clone()));
        }
        if self.known.len() >= limits::INODES_MAX {
            return Err(InodeFault::TooMany);
        }
        self.known.insert(number, Known { node: node.clone(), key, lookups: 1 });
        Ok((number, node))
    }

    /// Decrements the lookup count, and removes the inode when it reaches zero.
    pub(crate) fn forget(&mut self, number: u64, times: u64) {
        if let Some(known) = self.known.get_mut(&number) {
            known.lookups = known.lookups.saturating_sub(times);
            if known.lookups == 0 {
                self.known.remove(&number);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::node::LATEST;
    use super::*;
    use sustain_proto::ServiceName;

    #[test]
    fn inode_is_removed_when_lookup_count_reaches_zero() {
        let mut inodes = Inodes::default();
        let node = Node::Service(ServiceName::new("mail").unwrap());
        let (number, _) = inodes.register(node.clone()).unwrap();
        assert_eq!(inodes.register(node).unwrap().0, number);
        inodes.forget(number, 1);
        assert!(inodes.get(number).is_some());
        inodes.forget(number, 1);
        assert!(inodes.get(number).is_none());
        inodes.forget(number, 1);
        inodes.forget(ROOT, 5);
        assert!(matches!(inodes.get(ROOT), Some(Node::Root)));
    }

    /// Regression: a former id kept its directory inode and showed a snapshot that was no longer in the store.
    #[test]
    fn link_replacing_directory_gets_new_inode() {
        let service = ServiceName::new("mail").unwrap();
        let (directory, link) = (Node::Latest(service.clone()), Node::Alias(service, LATEST.to_owned()));
        assert_eq!(directory.path(), link.path());
        assert_ne!(directory.number(), link.number());
    }

    #[test]
    fn the_number_of_inodes_is_bounded() {
        let mut inodes = Inodes::default();
        let alias = |number: usize| Node::Alias(ServiceName::new("s").unwrap(), format!("{number:08x}"));
        for number in 0..limits::INODES_MAX {
            inodes.register(alias(number)).unwrap();
        }
        assert_eq!(inodes.register(alias(limits::INODES_MAX)).unwrap_err(), InodeFault::TooMany);
        inodes.register(alias(0)).unwrap();
    }
}
