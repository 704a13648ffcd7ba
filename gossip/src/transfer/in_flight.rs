//! The packs that a gather is currently fetching. The replicator, which is not urgent, postpones them so that they
//! are not downloaded twice.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use sustain_proto::PackId;

/// The number of gathers that want each pack.
#[derive(Debug, Default)]
pub(crate) struct InFlight(Mutex<BTreeMap<PackId, usize>>);

/// Keeps packs in the table until it is dropped.
#[derive(Debug)]
pub(crate) struct InFlightGuard<'a> {
    all: &'a InFlight,
    packs: Vec<PackId>,
}

impl InFlight {
    /// Adds packs to the table.
    pub(crate) fn begin(&self, packs: impl IntoIterator<Item = PackId>) -> InFlightGuard<'_> {
        let packs: Vec<PackId> = packs.into_iter().collect();
        let mut all = self.0.lock();
        packs.iter().for_each(|pack| *all.entry(*pack).or_default() += 1);
        InFlightGuard { all: self, packs }
    }

    pub(crate) fn has(&self, pack: &PackId) -> bool {
        self.0.lock().contains_key(pack)
    }
}

impl Drop for InFlightGuard<'_> {
    fn drop(&mut self) {
        let mut all = self.all.0.lock();
        for pack in &self.packs {
            if let Some(count) = all.get_mut(pack) {
                *count -= 1;
                if *count == 0 {
                    all.remove(pack);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pack_stays_in_flight_until_its_last_gather_ends() {
        let (one, two) = (PackId::from_bytes([1; 32]), PackId::from_bytes([2; 32]));
        let gathered = InFlight::default();
        let first = gathered.begin([one, two]);
        let second = gathered.begin([one]);
        drop(first);
        assert!(gathered.has(&one) && !gathered.has(&two));
        drop(second);
        assert!(!gathered.has(&one));
    }
}
