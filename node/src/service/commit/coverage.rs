//! What a VM's checkpoints cover: cuts of its disk, or the whole VM.
//!
//! ```text
//!         a move, or a switch to sync              little is left
//! disk ───────────────────────────────▶ loading ───────────────────▶ memory
//!   ▲         the guest has synced                   disk mode         │
//!   └────────────────────────────────── draining ◀─────────────────────┘
//! ```
//! Loading has the guarantee of disk mode, and draining that of synchronous mode. A resumed guest begins with its
//! memory covered, because that may be the only place of a write which an earlier mode has promised to keep.

use sustain_failover::write_back::WriteBackWait;

use super::recorder::Extent;
use crate::service::errand::Errand;

#[derive(Debug)]
pub(in crate::service) enum Coverage {
    Disk,
    /// Cuts carry the memory in portions. The budget is what they may still carry, once the memory has been measured.
    Loading {
        portion_bytes: u64,
        budget_bytes: Option<u64>,
    },
    Memory,
    /// The guest writes its cache back, in the period of disk mode with this number.
    Draining {
        period: u64,
        sync: Errand,
        wait: WriteBackWait,
    },
}

impl Coverage {
    pub(in crate::service) const fn has_cuts(&self) -> bool {
        matches!(self, Self::Disk | Self::Loading { .. })
    }

    /// What the checkpoint or snapshot that begins now captures. Loading spends its portion on that.
    pub(in crate::service) fn next_extent(&mut self, has_copies: bool) -> Extent {
        match self {
            Self::Disk => Extent::Cut { memory_bytes: None },
            Self::Loading { portion_bytes, budget_bytes } => {
                *budget_bytes = budget_bytes.map(|bytes| bytes.saturating_sub(*portion_bytes));
                Extent::Cut { memory_bytes: Some(std::mem::take(portion_bytes)) }
            }
            Self::Memory | Self::Draining { .. } => Extent::Whole { has_copies },
        }
    }
}
