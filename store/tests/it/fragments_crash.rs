//! Injects a failure or a power cut at every disk call of a script that stores, receives and drops fragments.
//! Acknowledged data must survive bit for bit, no wrong data may be returned, and the store must keep working.
//! `SUSTAIN_CRASH_SEEDS` works as in `crash`.

use sustain_store::{ErrorKind, FragmentError};

use crate::common::*;
use crate::fragments_world::{OFFER, SCRIPT, Step, World};
use crate::simulated_disk::{Fault, Simulated};
use crate::world::open;

const ENOSPC: i32 = 28;
const EIO: i32 = 5;

#[derive(Debug, Clone, Copy)]
struct Run {
    fault: Fault,
    nth: u64,
    seed: u64,
    recover: bool,
}

impl Run {
    /// Returns whether the script was long enough to trigger the fault.
    fn go(self) -> bool {
        let Self { fault, nth, seed, recover } = self;
        let disk = Simulated::default();
        // Create the store without faults; `crash` covers that part.
        drop(open(&disk).unwrap());
        disk.arm(nth, fault, seed);
        let mut world = World::new(disk.clone());
        for step in SCRIPT {
            let struck_before = disk.struck();
            let outcome = world.step(step);
            if disk.is_off() {
                break;
            }
            let Err(error) = outcome else { continue };
            assert!(disk.struck(), "{self:?} {step:?}: failed without an injected fault: {error}");
            let is_over = struck_before && !matches!(fault, Fault::Dead(_) | Fault::Full);
            let lacks = matches!(error, FragmentError::NotFound { .. } | FragmentError::Incomplete { .. });
            assert!(!is_over || lacks, "{self:?} {step:?}: failed after the fault ended: {error}");
            if fault == Fault::Full {
                assert_eq!(error.kind(), ErrorKind::NoSpace, "{self:?} {step:?}: {error}");
                disk.disarm();
            }
            if !matches!(fault, Fault::Dead(_)) {
                world.check(&format!("{self:?} {step:?}"));
            }
        }
        let struck = disk.struck();
        disk.disarm();
        if fault == Fault::PowerCut || seed % 2 == 1 {
            disk.cut();
            world.open = None;
            disk.restart(seed + nth * 1_000);
        }
        world.open = None;
        if recover {
            self.recover(&disk);
        }
        let context = format!("{self:?}");
        // An unacknowledged record that was later dropped may reappear, until the next sweep removes it.
        world.open().unwrap_or_else(|error| panic!("{context}: {error}")).sweep().unwrap();
        world.forget_unlisted();
        world.check(&context);
        // The store keeps working, and the results are durable.
        for step in [Step::Keep(2), Step::Keep(3), Step::Put(2, &[2]), Step::Receive(3, 0), Step::Build(2, 0)]
        {
            world.step(step).unwrap_or_else(|error| panic!("{context}: {step:?}: {error}"));
        }
        world.check(&context);
        disk.cut();
        world.open = None;
        disk.restart(seed + 7);
        world.check(&context);
        struck
    }

    /// Cuts the power at the first call of an open, at the second call of the next open, and so on.
    fn recover(self, disk: &Simulated) {
        for call in 1.. {
            disk.arm(call, Fault::PowerCut, 0);
            let opened = open(disk).map(|store| store.fragments().map(drop));
            if !disk.is_off() {
                assert!(matches!(opened, Ok(Ok(()))), "{self:?}: {opened:?} at call {call} of the recovery");
                disk.disarm();
                return;
            }
            drop(opened);
            disk.restart(self.seed + call);
        }
    }
}

fn sweep(fault: Fault, stride: u64, recover: bool) {
    let seeds = std::env::var("SUSTAIN_CRASH_SEEDS").ok().and_then(|text| text.parse::<u64>().ok());
    let stride = if seeds.is_some() { 1 } else { stride };
    let mut last = 0;
    'calls: for nth in (1..).step_by(stride as usize) {
        for seed in 0..seeds.unwrap_or(1) {
            let seed = if seeds.is_some() { seed } else { nth / stride };
            if !(Run { fault, nth, seed, recover }).go() {
                last = nth;
                break 'calls;
            }
        }
    }
    assert!(last > 100, "the script made only {last} calls");
}

#[test]
fn a_power_cut_at_any_call_loses_no_fragment_that_was_acknowledged() {
    sweep(Fault::PowerCut, 1, false);
}

#[test]
fn power_cuts_while_fragments_are_opened_lose_none_that_was_acknowledged() {
    sweep(Fault::PowerCut, 7, true);
}

#[test]
fn a_full_disk_at_any_call_loses_no_fragment_that_was_acknowledged() {
    sweep(Fault::Full, 2, false);
}

#[test]
fn a_call_that_fails_once_loses_no_fragment_that_was_acknowledged() {
    sweep(Fault::Fail(EIO), 1, false);
}

#[test]
fn a_single_enospc_loses_no_acknowledged_fragment() {
    sweep(Fault::Fail(ENOSPC), 3, false);
}

#[test]
fn a_read_that_fails_once_loses_no_fragment_that_was_acknowledged() {
    sweep(Fault::FailToRead(EIO), 1, false);
}

#[test]
fn a_short_read_loses_no_acknowledged_fragment() {
    sweep(Fault::ShortRead, 1, false);
}

#[test]
fn a_permanently_failing_disk_keeps_its_fragments() {
    sweep(Fault::Dead(EIO), 3, false);
}

/// The owning process is killed at any call, and the next owner must find all acknowledged fragments.
#[test]
fn an_owner_killed_at_any_call_loses_no_acknowledged_fragment() {
    for nth in 1.. {
        let disk = Simulated::default();
        drop(open(&disk).unwrap());
        let doomed = disk.process(1);
        disk.arm(nth, Fault::Kill, nth);
        let mut world = World::new(doomed.clone());
        for step in SCRIPT {
            if world.step(step).is_err() && doomed.is_killed() {
                break;
            }
        }
        let struck = doomed.is_killed();
        world.open = None;
        world.disk = disk.process(2);
        world.check(&format!("killed at call {nth}"));
        disk.cut();
        world.open = None;
        disk.restart(nth);
        world.check(&format!("killed at call {nth}, and then a power cut"));
        if !struck {
            assert!(nth > 100);
            return;
        }
    }
}

/// Regression test: one caller's sync failed and the next caller's found nothing to do, so its fragment counted as
/// held and was lost in the next power cut.
#[test]
fn a_failed_sync_is_reported_to_every_affected_caller() {
    let disk = Simulated::default();
    let store = open(&disk).unwrap();
    let fragments = store.fragments().unwrap();
    let encoded = &OFFER.packs[0];
    let one = fragments.put(&encoded.sheet, 0, &encoded.fragments[0]).unwrap();
    let other = fragments.put(&encoded.sheet, 1, &encoded.fragments[1]).unwrap();
    disk.arm(1, Fault::Fail(EIO), 0);
    assert!(fragments.sync(&[one]).is_err());
    assert!(disk.struck());
    assert!(matches!(fragments.sync(&[other]), Err(FragmentError::NotDurable { .. })));
    assert_eq!(fragments.held(&service("mail")), []);
    let again =
        [0, 1].map(|index| fragments.put(&encoded.sheet, index, &encoded.fragments[index as usize]).unwrap());
    fragments.sync(&again).unwrap();
    drop((fragments, store));
    disk.cut();
    disk.restart(1);
    let fragments = open(&disk).unwrap().fragments().unwrap();
    assert_eq!(fragments.held(&service("mail")).len(), 2);
}
