//! The changed leaves of a new base. Beyond a limit they wait in a temporary file, so that memory stays bounded however
//! much changes.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use sustain_proto::RegionName;

use crate::error::{DiskContext, Fault};
use crate::format::node::Node;
use crate::limits;
use crate::state::catalog::Catalog;
use crate::sys::temporary::TemporaryFile;

enum Leaf {
    Held(Box<Node>),
    /// Its range in the temporary file, which is empty if the leaf is.
    Spilled(Range<u64>),
}

/// Changed leaves by region and number. A leaf may be empty.
pub(crate) struct Leaves {
    catalog: Arc<Catalog>,
    regions: BTreeMap<RegionName, BTreeMap<u64, Leaf>>,
    /// The leaves that are in memory.
    held: Vec<(RegionName, u64)>,
    file: Option<TemporaryFile>,
    file_bytes: u64,
}

impl Leaves {
    pub(crate) fn new(catalog: &Arc<Catalog>) -> Self {
        Self {
            catalog: catalog.clone(),
            regions: BTreeMap::new(),
            held: Vec::new(),
            file: None,
            file_bytes: 0,
        }
    }

    /// The first changed leaf with one of these numbers.
    pub(crate) fn first_in(&self, region: &RegionName, numbers: Range<u64>) -> Option<u64> {
        self.regions.get(region)?.range(numbers).next().map(|(number, _)| *number)
    }

    /// A copy of a leaf, if it has changed.
    pub(crate) fn get(&self, region: &RegionName, number: u64) -> Result<Option<Node>, Fault> {
        match (self.regions.get(region).and_then(|leaves| leaves.get(&number)), &self.file) {
            (None, _) => Ok(None),
            (Some(Leaf::Held(node)), _) => Ok(Some(Node::clone(node))),
            (Some(Leaf::Spilled(range)), Some(file)) if !range.is_empty() => {
                let mut bytes = vec![0; (range.end - range.start) as usize];
                file.file().read_at(range.start, &mut bytes).during("read", file.path())?;
                // The file is never synced, so a failed write would otherwise go unnoticed.
                let checked = bytes.split_last_chunk().filter(|(node, hash)| blake3::hash(node) == **hash);
                let node = checked
                    .ok_or("its checksum does not match".to_owned())
                    .and_then(|(node, _)| Node::decode(node));
                node.map(Some).map_err(|reason| Fault::damaged(file.path(), reason))
            }
            (Some(Leaf::Spilled(_)), _) => Ok(Some(Node::leaf(Vec::new()))),
        }
    }

    pub(crate) fn put(&mut self, region: &RegionName, number: u64, node: Node) -> Result<(), Fault> {
        let leaves = self.regions.entry(region.clone()).or_default();
        if !matches!(leaves.insert(number, Leaf::Held(Box::new(node))), Some(Leaf::Held(_))) {
            self.held.push((region.clone(), number));
        }
        if self.held.len() > limits::EDITED_LEAVES_MAX { self.spill() } else { Ok(()) }
    }

    fn spill(&mut self) -> Result<(), Fault> {
        let file = match self.file.take() {
            Some(file) => file,
            None => TemporaryFile::create(&self.catalog.disk, &self.catalog.layout.temporaries(), "leaves")?,
        };
        let (file, mut bytes) = (self.file.insert(file), Vec::new());
        for (region, number) in self.held.drain(..) {
            let Some(leaf) = self.regions.get_mut(&region).and_then(|leaves| leaves.get_mut(&number)) else {
                continue;
            };
            let start = self.file_bytes + bytes.len() as u64;
            match leaf {
                Leaf::Held(node) if !node.slots.is_empty() => {
                    let encoded = node.encode().map_err(|reason| Fault::damaged(file.path(), reason))?;
                    bytes.extend_from_slice(&encoded);
                    bytes.extend_from_slice(blake3::hash(&encoded).as_bytes());
                }
                _ => {}
            }
            *leaf = Leaf::Spilled(start..self.file_bytes + bytes.len() as u64);
        }
        file.file().write_at(self.file_bytes, &bytes).during("write", file.path())?;
        self.file_bytes += bytes.len() as u64;
        Ok(())
    }
}
