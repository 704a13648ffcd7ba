//! The node that runs the VM: a router and a guest, the link between them, and their checkpoints.

use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;

use smoltcp::wire::TcpControl;

use super::Outcome;
use super::guest::{Guest, Step};
use crate::address::GUEST;
use crate::rig::{announcement, segment_of, take_frames};
use crate::tests::random::Random;
use crate::{Image, Moment, Router, Settings};

#[derive(Clone, Default)]
pub(super) struct Checkpoint {
    pub(super) ticket: u64,
    /// The image, as far as its changes were reported.
    pages: BTreeMap<usize, Rc<[u8]>>,
    steps: Vec<Rc<Step>>,
}

pub(super) struct Primary {
    pub(super) router: Router,
    pub(super) guest: Guest,
    pub(super) run: u64,
    image: Image,
    last: Checkpoint,
    /// Whether a ticket was taken since the last checkpoint.
    pub(super) is_wanted: bool,
    /// Whether the router was called since it last transmitted.
    is_touched: bool,
    to_guest: VecDeque<Vec<u8>>,
    to_router: VecDeque<Vec<u8>>,
}

/// Nothing repeats a reset, so no TCP notices that one is lost while it only waits.
fn is_reset(frame: &[u8]) -> bool {
    segment_of(frame).is_some_and(|(_, segment)| segment.control == TcpControl::Rst)
}

impl Primary {
    pub(super) fn boot(seed: u64, run: u64, settings: &Settings) -> Self {
        let mut primary = Self::of(Router::new(run), Image::default(), Guest::new(seed), run, settings);
        primary.to_router.push_back(announcement());
        primary
    }

    pub(super) fn restore(
        checkpoint: &Checkpoint,
        seed: u64,
        run: u64,
        settings: &Settings,
    ) -> Result<Self, String> {
        let mut bytes = vec![0; Image::BYTES];
        checkpoint.pages.iter().for_each(|(at, page)| bytes[*at..][..page.len()].copy_from_slice(page));
        let (image, router) = Image::restore(bytes, run).map_err(|error| error.to_string())?;
        let guest = Guest::restore(seed, &checkpoint.steps);
        Ok(Self { last: checkpoint.clone(), ..Self::of(router, image, guest, run, settings) })
    }

    fn of(mut router: Router, image: Image, guest: Guest, run: u64, settings: &Settings) -> Self {
        router.configure(settings.clone());
        let (last, to_guest, to_router) = Default::default();
        Self { router, guest, run, image, last, is_wanted: false, is_touched: true, to_guest, to_router }
    }

    pub(super) fn call<T>(&mut self, now_ms: u64, call: impl FnOnce(&mut Router, &mut Moment<'_>) -> T) -> T {
        self.is_touched = true;
        let mut ticket = || {
            self.is_wanted = true;
            self.last.ticket + 1
        };
        call(&mut self.router, &mut Moment { now_ms, ticket: &mut ticket })
    }

    pub(super) fn power_cycle(&mut self, seed: u64, now_ms: u64) {
        self.call(now_ms, Router::power_off);
        (self.guest, self.to_guest, self.to_router) =
            (Guest::new(seed), VecDeque::new(), [announcement()].into());
    }

    fn deliver(&mut self, count: usize, now_ms: u64) {
        for frame in self.to_router.drain(..count).collect::<Vec<_>>() {
            let is_taken = self.call(now_ms, |router, moment| router.receive_frame(&frame, moment));
            // The user network resets what it does not know.
            if let Some((ends, segment)) = segment_of(&frame).filter(|_| !is_taken) {
                assert_eq!(ends.guest.ip(), GUEST);
                crate::tcp::refuse(ends, &segment, &mut self.router.frames);
            }
        }
    }

    /// Runs the guest, and moves frames, of which one in `loss` is lost.
    pub(super) fn step(&mut self, now_ms: u64, elapsed_ms: u64, loss: usize, random: &mut Random) -> Outcome {
        let is_due = self.is_touched || self.router.due_ms().is_some_and(|due_ms| due_ms <= now_ms);
        if is_due && self.to_guest.len() < 100 {
            let frames = self.call(now_ms, |router, moment| take_frames(router.transmit(moment)));
            self.is_touched = !frames.is_empty();
            self.to_guest.extend(frames.into_iter().filter(|_| !random.one_in(loss)));
        }
        let count = random.pick(&[0, 2, 1_000, 1_000]).min(self.to_guest.len());
        let step = Step { elapsed_ms, noise: self.run, frames: self.to_guest.drain(..count).collect() };
        let sent = self.guest.step(Rc::new(step))?;
        let is_arp = |frame: &[u8]| frame[12..14] == [8, 6];
        self.to_router
            .extend(sent.into_iter().filter(|it| !is_arp(it) && (is_reset(it) || !random.one_in(loss))));
        self.deliver(random.pick(&[0, 2, 1_000, 1_000]).min(self.to_router.len()), now_ms);
        Ok(())
    }

    /// Pauses the guest, which loses the frames that wait for it, and updates the image.
    pub(super) fn capture(&mut self, now_ms: u64, is_lossy: bool) {
        if is_lossy {
            self.to_guest.clear();
        }
        self.deliver(
            self.to_router.iter().rposition(|frame| is_reset(frame)).map_or(0, |last| last + 1),
            now_ms,
        );
        self.image.capture(&mut self.router);
    }

    /// Stores the last capture.
    pub(super) fn store(&mut self) -> Checkpoint {
        for range in self.image.changes() {
            let range = range.start as usize..range.end as usize;
            self.last.pages.insert(range.start, self.image.bytes()[range].into());
        }
        self.image.committed();
        (self.last.ticket, self.last.steps, self.is_wanted) =
            (self.last.ticket + 1, self.guest.steps.clone(), false);
        self.last.clone()
    }
}
