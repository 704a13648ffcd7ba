//! One round at one peer: fetches the group lists of some fragments, then their missing groups.

use std::collections::VecDeque;
use std::sync::Arc;

use sustain_mesh::error::ErrorKind;
use sustain_mesh::net::peer_score::Violation;
use sustain_proto::limits::{GROUP_BYTES, MESSAGE_RANGE_BYTES_MAX, MESSAGE_RANGES_MAX};
use sustain_proto::{FragmentId, GroupList, NodeId, PackId, PackRef, Piece, Sheet, group_count};
use sustain_store::{FragmentError, PackBuilder};
use tokio::sync::mpsc;

use super::survey::SheetCheck;
use crate::transfer::SharedProgress;
use crate::transfer::Transfers;
use crate::transfer::download::{Downloader, Event, Target, Wanted};

/// A pack that is being rebuilt.
pub(super) struct PartialPack {
    pub(super) sheet: Sheet,
    pub(super) check: SheetCheck,
    pub(super) builder: Arc<PackBuilder>,
}

/// One fragment to fetch.
#[derive(Clone)]
pub(super) struct Job {
    pub(super) partial: Arc<PartialPack>,
    pub(super) index: u8,
}

impl Job {
    pub(super) fn pack(&self) -> PackId {
        self.partial.sheet.pack.id
    }

    pub(super) fn bytes(&self) -> u64 {
        self.partial.sheet.cut.fragment_bytes(self.partial.sheet.pack.bytes)
    }

    fn id(&self) -> FragmentId {
        let id = self.partial.sheet.fragments.get(usize::from(self.index));
        id.copied().unwrap_or_else(|| FragmentId::from_bytes([0; 32]))
    }

    fn piece(&self) -> Piece {
        Piece::Fragment(self.id())
    }
}

/// The result for each pack of a batch, or an error for the whole batch.
pub(super) type Outcomes = Result<Vec<(PackId, Result<PackRef, FragmentError>)>, FragmentError>;

/// An event of a rebuild.
pub(super) enum RebuildEvent {
    /// Groups with this total size arrived.
    Received { round: u64, bytes: u64 },
    /// A fragment is complete. `resumed` bytes of it were already present.
    Done { round: u64, pack: PackId, index: u8, resumed: u64 },
    /// The peer lacks the fragment, or sent corrupt data.
    Unfit { round: u64, pack: PackId, index: u8, lied: bool },
    /// The round ended, with the reason if it failed.
    Ended { round: u64, failure: Option<String> },
    /// A batch of packs was finished.
    Made(Outcomes),
    /// The local store failed.
    Store(ErrorKind, Box<dyn std::error::Error + Send + Sync>),
}

/// One round.
pub(super) struct Round {
    pub(super) transfers: Arc<Transfers>,
    pub(super) progress: SharedProgress,
    pub(super) number: u64,
    pub(super) peer: NodeId,
    pub(super) sender: mpsc::Sender<RebuildEvent>,
}

/// A fragment with its group list and its missing groups.
struct Opened {
    job: Job,
    list: Arc<GroupList>,
    missing: Vec<usize>,
    resumed: u64,
}

impl Round {
    pub(super) async fn run(self, jobs: Vec<Job>) {
        let failure = self.fetch(jobs).await.err();
        self.report_event(RebuildEvent::Ended { round: self.number, failure }).await;
    }

    async fn report_event(&self, event: RebuildEvent) {
        let _ = self.sender.send(event).await;
    }

    async fn fetch(&self, jobs: Vec<Job>) -> Result<(), String> {
        let opened = self.open(self.lists(jobs).await?).await?;
        for some in in_requests(opened) {
            self.groups(some).await?;
        }
        Ok(())
    }

    /// Fetches the group lists of those fragments that the peer has.
    async fn lists(&self, jobs: Vec<Job>) -> Result<Vec<(Job, GroupList)>, String> {
        let (mut listed, mut unlisted) = (Vec::new(), Vec::new());
        for job in jobs {
            match GroupList::single(*job.id().as_bytes(), job.bytes()) {
                Some(list) => listed.push((job, list)),
                None => unlisted.push(job),
            }
        }
        if unlisted.is_empty() {
            return Ok(listed);
        }
        let (downloader, mut events) = Downloader::new(&self.transfers, self.progress.clone());
        let pieces = unlisted.iter().map(|job| (job.piece(), job.bytes())).collect();
        let asking = downloader.lists(self.number, self.peer, pieces);
        let taking = async {
            while let Some(event) = events.recv().await {
                let find = |piece: Piece| unlisted.iter().find(|job| job.piece() == piece).cloned();
                match event {
                    Event::Listed(_, piece, list) => listed.extend(find(piece).map(|job| (job, list))),
                    Event::Absent(_, _, piece) => self.unfit(find(piece), false).await,
                    Event::Invalid(_, piece, what) => {
                        self.wrong(what);
                        self.unfit(find(piece), true).await;
                    }
                    Event::Ended(_, failure) => return failure,
                    _ => {}
                }
            }
            None
        };
        let ((), failure) = tokio::join!(asking, taking);
        failure.map_or(Ok(listed), Err)
    }

    fn wrong(&self, what: Violation) {
        let (peer, words) = (self.peer.short(), what.description());
        tracing::warn!(%peer, what = words, "a peer sent invalid data");
        self.transfers.net.misbehaved(self.peer, what);
    }

    async fn unfit(&self, job: Option<Job>, lied: bool) {
        if let Some(job) = job {
            let (pack, index) = (job.pack(), job.index);
            self.report_event(RebuildEvent::Unfit { round: self.number, pack, index, lied }).await;
        }
    }

    /// Opens the fragments and determines their missing groups.
    async fn open(&self, listed: Vec<(Job, GroupList)>) -> Result<Vec<Opened>, String> {
        let opening = self.transfers.net.tasks.blocking(move || {
            let open = |(job, list): (Job, GroupList)| {
                let here = job.partial.builder.add(job.index, list.clone())?;
                let count = |is_here: bool| {
                    let groups = here.iter().enumerate().filter(move |(_, here)| **here == is_here);
                    groups.map(|(group, _)| group)
                };
                let size = |group: usize| list.range(group).end - list.range(group).start;
                let resumed = count(true).map(size).sum();
                Ok(Opened { missing: count(false).collect(), resumed, list: Arc::new(list.clone()), job })
            };
            let named = listed.into_iter().map(|(job, list)| (job.clone(), open((job, list))));
            named.collect::<Vec<(Job, Result<Opened, FragmentError>)>>()
        });
        let mut all = Vec::new();
        for (job, opened) in opening.await.map_err(|_| "the store operation was interrupted".to_owned())? {
            match opened {
                Ok(opened) if opened.missing.is_empty() => self.done(&opened).await,
                Ok(opened) => all.push(opened),
                // The fragment already has a receiver. The schedule will choose another.
                Err(FragmentError::Receiving { .. }) => self.unfit(Some(job), false).await,
                Err(error) => {
                    self.report_event(RebuildEvent::Store(error.kind().into(), Box::new(error))).await
                }
            }
        }
        Ok(all)
    }

    async fn done(&self, opened: &Opened) {
        let (pack, index) = (opened.job.pack(), opened.job.index);
        self.report_event(RebuildEvent::Done { round: self.number, pack, index, resumed: opened.resumed })
            .await;
    }

    /// Fetches the groups of one request.
    async fn groups(&self, some: Vec<(Arc<Opened>, std::ops::Range<usize>)>) -> Result<(), String> {
        let (downloader, mut events) = Downloader::new(&self.transfers, self.progress.clone());
        let wanted = some.iter().map(|(opened, groups)| Wanted {
            piece: opened.job.piece(),
            target: Target::Fragment {
                builder: opened.job.partial.builder.clone(),
                index: opened.job.index,
                list: opened.list.clone(),
            },
            groups: groups.clone(),
        });
        let asking = downloader.groups(self.number, self.peer, wanted.collect());
        let mut expected: VecDeque<(usize, usize)> = VecDeque::new();
        for (at, (_, groups)) in some.iter().enumerate() {
            expected.extend(groups.clone().map(|group| (at, group)));
        }
        let taking = async {
            while let Some(event) = events.recv().await {
                let find = |piece: Piece| some.iter().position(|(opened, _)| opened.job.piece() == piece);
                match event {
                    Event::Received(_, sizes) => {
                        let bytes = sizes.iter().sum();
                        self.report_event(RebuildEvent::Received { round: self.number, bytes }).await;
                        for _ in sizes {
                            let Some((at, group)) = expected.pop_front() else { break };
                            let (opened, _) = &some[at];
                            if opened.missing.last() == Some(&group) {
                                self.done(opened).await;
                            }
                        }
                    }
                    Event::Absent(_, _, piece) => {
                        expected.retain(|(at, _)| some[*at].0.job.piece() != piece);
                        self.unfit(find(piece).map(|at| some[at].0.job.clone()), false).await;
                    }
                    Event::Invalid(_, piece, what) => {
                        self.wrong(what);
                        self.unfit(find(piece).map(|at| some[at].0.job.clone()), true).await;
                    }
                    Event::Store(kind, source) => self.report_event(RebuildEvent::Store(kind, source)).await,
                    Event::Ended(_, failure) => return failure,
                    _ => {}
                }
            }
            None
        };
        let ((), failure) = tokio::join!(asking, taking);
        failure.map_or(Ok(()), Err)
    }
}

/// Splits the missing groups into requests, in order, so that a fragment is complete when its last missing group
/// arrives.
fn in_requests(opened: Vec<Opened>) -> Vec<Vec<(Arc<Opened>, std::ops::Range<usize>)>> {
    let mut requests = Vec::new();
    let mut some: Vec<(Arc<Opened>, std::ops::Range<usize>)> = Vec::new();
    let mut room = (MESSAGE_RANGE_BYTES_MAX / GROUP_BYTES) as usize;
    for opened in opened.into_iter().map(Arc::new) {
        for group in &opened.missing {
            if room == 0 || some.len() == MESSAGE_RANGES_MAX {
                requests.push(std::mem::take(&mut some));
                room = (MESSAGE_RANGE_BYTES_MAX / GROUP_BYTES) as usize;
            }
            room -= 1;
            match some.last_mut() {
                Some((last, range)) if Arc::ptr_eq(last, &opened) && range.end == *group => range.end += 1,
                _ => some.push((opened.clone(), *group..*group + 1)),
            }
        }
        debug_assert!(opened.missing.len() <= group_count(opened.list.bytes()));
    }
    if !some.is_empty() {
        requests.push(some);
    }
    requests
}
