//! Logic: estimates the time of a gather from fragments, by running the real [`Schedule`] over modelled links.
//!
//! ```text
//! all peers: newest snapshot ─▶ near peers: packs, fragments ─▶ fragment manifests ─▶ fragments
//! ```
//! A peer's rounds share its upload evenly, and all rounds share the download. The model has no packet loss, headers
//! or slow start, and neither processors nor disks take time.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap, VecDeque};

use sustain_proto::limits::{GROUP_BYTES, PACK_BYTES_TARGET};
use sustain_proto::{Cut, NodeId, PackId, PackRef};

use crate::limits::{PEERS_ASKED_AT_ONCE, REBUILT_BYTES_MAX, near_peers};
use crate::recovery::rebuild::lanes::Holders;
use crate::recovery::rebuild::schedule::{LOOK_MS, Order, Schedule};
use crate::recovery::rebuild::work::Work;

/// The maximum number of bytes simulated. The transfer has reached a steady state by then, so the rest is
/// extrapolated.
const SIMULATED_BYTES_MAX: u64 = 8 * REBUILT_BYTES_MAX;

/// A node that holds one fragment of each pack, and the link to it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Holder {
    pub(crate) id: NodeId,
    pub(crate) fragment: u8,
    pub(crate) round_trip_ms: u64,
    pub(crate) upload_bytes_per_second: u64,
}

/// The time to gather `bytes` from `peers`, given in the order in which they are asked. `None` if the near peers have
/// too few distinct fragments.
pub(crate) fn gather_ms(
    peers: &[Holder],
    degree: usize,
    cut: Cut,
    bytes: u64,
    download_bytes_per_second: u64,
) -> Option<u64> {
    let near = &peers[..peers.len().min(near_peers(degree))];
    let trips_ms = || near.iter().map(|peer| peer.round_trip_ms);
    // The manifest comes from the fastest peer, and the fragment manifests from the holder with the lowest id.
    let manifests_ms = near.iter().min_by_key(|peer| peer.id)?.round_trip_ms;
    let asking_ms = first_query_ms(peers) + trips_ms().min()? + 2 * trips_ms().max()? + manifests_ms;
    let simulated = bytes.clamp(1, SIMULATED_BYTES_MAX);
    let fetching_ms = Download::new(near, cut, simulated, download_bytes_per_second).run()?;
    Some(asking_ms.saturating_add((fetching_ms as f64 * bytes as f64 / simulated as f64) as u64))
}

/// The time until all peers have completed a handshake and answered the first query.
fn first_query_ms(peers: &[Holder]) -> u64 {
    let mut free_ms = BinaryHeap::from([Reverse(0); PEERS_ASKED_AT_ONCE]);
    for peer in peers {
        if let Some(mut first) = free_ms.peek_mut() {
            first.0 += 2 * peer.round_trip_ms;
        }
    }
    free_ms.into_iter().map(|Reverse(ms)| ms).max().unwrap_or(0)
}

/// The remaining data of one round.
struct Stream {
    from: Holder,
    /// The arrival time of its first byte.
    flows_ms: u64,
    /// The remaining bytes of each fragment.
    left: VecDeque<((PackId, u8), u64)>,
    /// Received bytes that do not yet form a complete group.
    arrived: f64,
}

struct Download<'a> {
    peers: &'a [Holder],
    holders: Holders,
    cut: Cut,
    download_bytes_per_ms: f64,
    waiting: VecDeque<PackRef>,
    schedule: Schedule,
    streams: BTreeMap<u64, Stream>,
    now_ms: u64,
}

impl<'a> Download<'a> {
    fn new(peers: &'a [Holder], cut: Cut, bytes: u64, download_bytes_per_second: u64) -> Self {
        let mut holders = Holders::new();
        peers.iter().for_each(|peer| _ = holders.entry(peer.fragment).or_default().insert(peer.id));
        let pack = |number: u64| PackRef {
            id: PackId::of(&number.to_le_bytes()),
            bytes: PACK_BYTES_TARGET.min(bytes - number * PACK_BYTES_TARGET),
        };
        Self {
            peers,
            holders,
            cut,
            download_bytes_per_ms: download_bytes_per_second.max(1) as f64 / 1e3,
            waiting: (0..bytes.div_ceil(PACK_BYTES_TARGET)).map(pack).collect(),
            schedule: Schedule::default(),
            streams: BTreeMap::new(),
            now_ms: 0,
        }
    }

    /// Advances one millisecond at a time until all packs are rebuilt.
    fn run(mut self) -> Option<u64> {
        while !self.waiting.is_empty() || !self.schedule.works.is_empty() {
            self.begin();
            for order in self.schedule.place(self.now_ms).ok()? {
                self.ask(order)?;
            }
            self.now_ms += 1;
            self.flow();
            self.receive();
            if self.now_ms.is_multiple_of(LOOK_MS) {
                self.schedule.doubt(self.now_ms);
            }
        }
        Some(self.now_ms)
    }

    fn begin(&mut self) {
        if !self.schedule.wants_packs() {
            return;
        }
        while let Some(&pack) = self.waiting.front().filter(|pack| self.schedule.has_room(**pack, self.cut)) {
            self.waiting.pop_front();
            self.schedule.works.insert(pack.id, Work::new(pack, self.cut, self.holders.clone(), [].into()));
        }
    }

    fn ask(&mut self, Order { round, peer, fragments }: Order) -> Option<()> {
        let from = *self.peers.iter().find(|holder| holder.id == peer)?;
        let sized = |(pack, index)| Some(((pack, index), self.schedule.works.get(&pack)?.fragment_bytes));
        let left = fragments.into_iter().map(sized).collect::<Option<_>>()?;
        // One round trip for the group lists, and one for the groups.
        let flows_ms = self.now_ms + 2 * from.round_trip_ms;
        self.streams.insert(round, Stream { from, flows_ms, left, arrived: 0.0 });
        Some(())
    }

    /// Transfers one millisecond of data with max-min fairness: slow streams get their full rate, and the others
    /// share the rest evenly.
    fn flow(&mut self) {
        let flowing: Vec<_> =
            self.streams.values_mut().filter(|stream| stream.flows_ms < self.now_ms).collect();
        let mut rounds: BTreeMap<NodeId, f64> = BTreeMap::new();
        flowing.iter().for_each(|stream| *rounds.entry(stream.from.id).or_default() += 1.0);
        let share = |from: Holder| from.upload_bytes_per_second.max(1) as f64 / 1e3 / rounds[&from.id];
        let mut offers: Vec<_> = flowing.into_iter().map(|stream| (share(stream.from), stream)).collect();
        offers.sort_by(|one, other| one.0.total_cmp(&other.0));
        let mut capacity = self.download_bytes_per_ms;
        for (sharing, (offer, stream)) in (1..=offers.len()).rev().zip(offers) {
            let bytes = offer.min(capacity / sharing as f64);
            stream.arrived += bytes;
            capacity -= bytes;
        }
    }

    /// Reports complete groups and fragments to the schedule, and finishes the packs that have enough fragments.
    fn receive(&mut self) {
        for (round, stream) in &mut self.streams {
            while let Some((fragment, left)) = stream.left.front_mut() {
                let group = GROUP_BYTES.min(*left);
                if stream.arrived < group as f64 {
                    break;
                }
                stream.arrived -= group as f64;
                *left -= group;
                self.schedule.received(*round, group, self.now_ms);
                if *left == 0 {
                    self.schedule.done(*round, *fragment, 0, self.now_ms);
                    stream.left.pop_front();
                }
            }
        }
        self.schedule.works.retain(|_, work| !work.is_enough());
        for round in self.schedule.abandon_unneeded(self.now_ms) {
            self.streams.remove(&round);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CUT: Cut = Cut::in_groups(6, 24).unwrap();
    const MIB: u64 = 1 << 20;

    fn peers(count: u16, round_trip_ms: u64) -> Vec<Holder> {
        let holder = |number: u16| Holder {
            id: NodeId::from_bytes(*blake3::hash(&number.to_le_bytes()).as_bytes()),
            fragment: (number % 24) as u8,
            round_trip_ms,
            upload_bytes_per_second: 2 * MIB,
        };
        (0..count).map(holder).collect()
    }

    #[test]
    fn slowest_link_sets_the_time() {
        let by_uploads = gather_ms(&peers(6, 0), 8, CUT, 120 * MIB, u64::MAX).unwrap();
        assert!((10_000..10_100).contains(&by_uploads), "{by_uploads}");
        let by_download = gather_ms(&peers(6, 0), 8, CUT, 120 * MIB, 6 * MIB).unwrap();
        assert!((20_000..20_200).contains(&by_download), "{by_download}");
        let extrapolated = gather_ms(&peers(6, 0), 8, CUT, 12_000 * MIB, u64::MAX).unwrap();
        assert!((1_000_000..1_010_000).contains(&extrapolated), "{extrapolated}");
        assert_eq!(gather_ms(&peers(5, 0), 8, CUT, MIB, u64::MAX), None);
    }

    #[test]
    fn distant_peers_cost_one_query_each() {
        let took_ms = |count| gather_ms(&peers(count, 40), 8, CUT, 32 * MIB, u64::MAX).unwrap();
        assert_eq!(took_ms(320) - took_ms(32), 9 * 2 * 40);
    }

    /// Regression: every holder seemed slow, so more were asked, which slowed all of them until all 24 fragments were
    /// being downloaded.
    #[test]
    fn slow_downlink_causes_few_redundant_downloads() {
        let took_ms = gather_ms(&peers(32, 40), 8, CUT, 128 * MIB, 2 * MIB).unwrap();
        assert!((64_000..68_000).contains(&took_ms), "{took_ms}");
    }

    #[test]
    fn faster_holders_replace_slow_first_choices() {
        let mut all = peers(13, 40);
        all[..6].iter_mut().for_each(|holder| holder.upload_bytes_per_second /= 100);
        let took_ms = gather_ms(&all, 8, CUT, 12 * MIB, u64::MAX).unwrap();
        assert!(took_ms < 3_000, "the slow holders need 100 s, the others 1 s: {took_ms} ms");
    }

    #[test]
    fn a_slow_holder_costs_little() {
        let mut all = peers(9, 40);
        all[0].upload_bytes_per_second /= 100;
        let [with, without] =
            [&all[..], &all[1..]].map(|peers| gather_ms(peers, 8, CUT, 128 * MIB, u64::MAX).unwrap());
        assert!(with < without * 5 / 4, "{with} and {without} ms");
    }
}
