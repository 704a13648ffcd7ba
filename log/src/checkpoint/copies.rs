//! Logic: the list of a checkpoint's pages that are copies of other pages (log format 2).

use std::iter::repeat_n;

use serde::{Deserialize, Serialize};
use sustain_proto::bounded;

use super::page_index::Place;
use crate::limits::{CHECKPOINT_2_BYTES_MAX, PAGE_BYTES};

pub(super) const PAGES_MAX: usize = CHECKPOINT_2_BYTES_MAX / PAGE_BYTES;

/// Each copy is relative to the previous one, so that a run of them compresses to almost nothing.
#[derive(Debug, Serialize, Deserialize)]
struct PageCopy {
    /// The pages of the checkpoint between the previous copy and this one.
    skipped: usize,
    source_region: usize,
    /// The number of the source's page, less that of the previous copy's source.
    source_step: i64,
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Copies(#[serde(deserialize_with = "bounded::list::<_, _, PAGES_MAX>")] Vec<PageCopy>);

impl Copies {
    /// Lists the copies among a checkpoint's pages, given the source of each page that has one.
    pub(super) fn new(sources: &[Option<Place>]) -> Self {
        let mut copies = Vec::new();
        let mut next = 0;
        let mut previous_page = 0;
        for (at, source) in sources.iter().enumerate() {
            let Some(source) = source else { continue };
            let source_step = source.page.wrapping_sub(previous_page) as i64;
            copies.push(PageCopy { skipped: at - next, source_region: source.region, source_step });
            next = at + 1;
            previous_page = source.page;
        }
        Self(copies)
    }

    /// The size of the copied pages.
    pub(super) fn bytes(&self) -> usize {
        self.0.len() * PAGE_BYTES
    }

    /// The source of each page of the checkpoint that has one, up to the last copy.
    pub(super) fn sources(&self) -> impl Iterator<Item = Option<Place>> {
        let mut page = 0_u64;
        self.0.iter().flat_map(move |copy| {
            page = page.wrapping_add_signed(copy.source_step);
            repeat_n(None, copy.skipped).chain([Some(Place { region: copy.source_region, page })])
        })
    }
}
