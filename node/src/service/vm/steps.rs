//! The VM thread's part in stopping, starting and rolling back a service.

use std::collections::BTreeSet;
use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use sustain_base::error_chain;
use sustain_failover::Input;
use sustain_failover::operation::{BootHardware, Step};
use sustain_gossip::RemoteSnapshot;
use sustain_proto::{Held, SnapshotId};
use sustain_vmdriver::{PortForward, Power, RestoreMode, Vm};

use super::boot::{boot_as_before, boot_as_configured, boot_if_cut, former_machine};
use super::errors::needs_cold_boot;
use super::lazy::Backing;
use super::messages::{Start, VmReport};
use super::restore::{PrepareError, Prepared, Restorer};
use super::revert::Revert;
use super::running::{Position, Running};
use super::thread::{Slot, Worker};
use crate::service::types::ProblemKind;
use crate::service::types::requests::Seed;

fn text(error: impl Error) -> String {
    error_chain(&error)
}

impl Worker {
    pub(super) fn step(&mut self, step: Step) -> Result<(), String> {
        let running = self.running()?;
        // The guest must not run again after the last snapshot of a handover.
        if running.stays_paused() && !matches!(step, Step::Thaw | Step::Restore { .. } | Step::BeginTrial) {
            return Err("the service is being handed over".to_owned());
        }
        if matches!(step, Step::RequestShutdown | Step::PowerOff) {
            running.forget_recall();
            running.admit_shutdown();
        }
        let outcome = match step {
            Step::RequestShutdown => self.request_shutdown(),
            Step::PowerOff => running.vm().power_off().map_err(text),
            Step::PowerOn(hardware) => self.power_on(hardware),
            Step::Freeze { to } => self.freeze(to),
            Step::Thaw => running.stay_after_snapshot(false).map_err(text),
            Step::Restore { to, cold_boot } => self.roll_back(to, cold_boot),
            Step::Snapshot => self.take_snapshot().map(|seq| self.report(VmReport::Awaits(seq))),
            Step::Pin(occasion) => self.pin(occasion),
            Step::BeginTrial => self.begin_trial(),
            Step::Commit => self.commit_trial(),
            Step::Undo => self.undo_trial(),
        };
        self.notice_power_off();
        outcome
    }

    pub(super) fn running(&mut self) -> Result<&mut Running, String> {
        match &mut self.vm {
            Slot::Running(running) => Ok(running),
            _ => Err("the VM is not on this node any more".to_owned()),
        }
    }

    /// Reports a VM that has been powered off since the last call.
    pub(super) fn notice_power_off(&mut self) {
        if self.running().is_ok_and(Running::take_recall)
            && let Err(why) = self.boot_again(BootHardware::Former)
        {
            self.report(VmReport::Warning(format!("cannot boot after a cancelled handover: {why}")));
        }
        if self.running().is_ok_and(Running::has_powered_off) {
            self.announce(Start::Off, None);
        }
    }

    fn request_shutdown(&mut self) -> Result<(), String> {
        if let Some(bytes) = self.running()?.vm().disk_written_bytes() {
            self.report(VmReport::DiskWritten(bytes));
        }
        self.running()?.vm().request_shutdown().map_err(text)
    }

    fn power_on(&mut self, hardware: BootHardware) -> Result<(), String> {
        self.notice_power_off();
        if self.running()?.vm().power() == Power::On {
            return Ok(());
        }
        if self.running()?.due_in() < Duration::MAX {
            // A boot that fails must not lose what the shutdown wrote. The reports carry the outcome.
            let _ = self.take_snapshot();
        }
        self.boot_again(hardware)
    }

    /// Boots the VM, which is off.
    fn boot_again(&mut self, hardware: BootHardware) -> Result<(), String> {
        let (spec, awaits_probe) = (self.settings.machine(), self.settings.is_probed);
        let pace = self.settings.pace();
        let running = self.running()?;
        let vm = running.vm();
        let outcome = match hardware {
            BootHardware::Former => boot_as_before(&spec, vm).map_err(text),
            BootHardware::Configured => vm.power_on(&spec).map_err(text),
            BootHardware::ConfiguredOrFormer => vm.power_on(&spec).map_err(|error| {
                if former_machine(&spec, vm).is_some_and(|former| vm.power_on(&former).is_ok()) {
                    format!("{}; it has booted with its previous hardware instead", text(error))
                } else {
                    text(error)
                }
            }),
        };
        if running.vm().power() == Power::On {
            running.powered_on(awaits_probe, pace);
            self.announce(Start::Booted, None);
        }
        outcome
    }

    /// Gives the VM, which is powered off, a new cloud-init seed.
    pub(super) fn replace_seed(&mut self, seed: &Seed) -> Result<(), String> {
        let image = seed.image(&self.settings.service).map_err(text)?;
        self.running()?.vm().replace_seed(&image).map_err(text)
    }

    /// The current id of a snapshot in this node's store.
    fn find(&self, snapshot: Held) -> Result<SnapshotId, String> {
        let list = self.settings.store.snapshots_usable(&self.settings.service);
        let same = list.iter().filter(|(info, _)| (info.term, info.seq) == (snapshot.term, snapshot.seq));
        let found = same.max_by_key(|(_, is_complete)| *is_complete);
        found.map(|(info, _)| info.id).ok_or_else(|| format!("snapshot {} is no longer stored", snapshot.seq))
    }

    fn freeze(&mut self, to: Held) -> Result<(), String> {
        let old = self.find(to)?;
        // If the peers cannot supply it, the VM is left alone.
        self.restorer(RestoreMode::AsSaved).gather(old).map_err(text)?;
        self.sync_guest();
        let Position { term, seq, .. } = self.save_paused()?;
        self.report(VmReport::Frozen(Held { term, seq }));
        Ok(())
    }

    /// Takes a snapshot, after which the guest stays paused unless that fails.
    pub(super) fn save_paused(&mut self) -> Result<Position, String> {
        let frozen =
            self.running()?.stay_after_snapshot(true).map_err(text).and_then(|()| self.take_snapshot());
        if let Err(why) = frozen {
            self.running()?.stay_after_snapshot(false).map_err(text)?;
            return Err(format!("the current state cannot be saved: {why}"));
        }
        Ok(self.running()?.position())
    }

    /// Replaces the frozen VM. After a failure it is restored as it was frozen.
    fn roll_back(&mut self, to: Held, cold_boot: bool) -> Result<(), String> {
        let running = self.running()?;
        let position = running.position();
        let remote = running.remainder().and_then(|remainder| remainder.remote());
        let Some(left) = position.parent.filter(|_| running.stays_paused()) else {
            return Err("the service has resumed in the meantime".to_owned());
        };
        let opened = self
            .find(to)
            .and_then(|old| Ok((old, Revert::open(&self.settings.store, old, left).map_err(text)?)));
        let (old, revert) = match opened {
            Ok(opened) => opened,
            Err(why) => return self.step(Step::Thaw).and(Err(why)),
        };
        self.stop();
        let Err(why) = self.continue_from(old, revert, (position, remote), cold_boot) else { return Ok(()) };
        // The number of a snapshot whose commit has failed is not used again.
        let seq = self.running().map_or(position.seq, |failed| failed.position().seq);
        // The first failure is the one to report.
        let _ = self.return_to(left, position, seq);
        Err(why)
    }

    /// Replaces the VM by its newest snapshot `left`, which is at `position`. Snapshots continue after number `seq`.
    pub(super) fn return_to(&mut self, left: SnapshotId, position: Position, seq: u64) -> Result<(), String> {
        self.stop();
        match self.restore(left, RestoreMode::AsSaved) {
            Ok((vm, mut backing, start)) => {
                backing.fill(self.reports.clone());
                self.install(vm, Position { seq, ..position }, Some(backing), start);
                self.running()?.save_cuts_at_once();
                self.announce(start, Some(position.seq));
                Ok(())
            }
            // An election restores the same snapshot, on any node.
            Err(error) => {
                let what = format!("the VM is lost: {}", text(error));
                self.report(VmReport::Problem(ProblemKind::Lost, what.clone()));
                self.report(VmReport::Input(Input::Exited { term: position.term }));
                Err(what)
            }
        }
    }

    /// `remote` is given if part of the snapshot at `at` is still on peers.
    fn continue_from(
        &mut self,
        old: SnapshotId,
        revert: Revert,
        (at, remote): (Position, Option<Arc<RemoteSnapshot>>),
        cold_boot: bool,
    ) -> Result<(), String> {
        let (vm, mut backing, start) = match self.restore(old, RestoreMode::AsSaved) {
            Ok(restored) => restored,
            Err(error) if needs_cold_boot(&error) && cold_boot => {
                self.report(VmReport::ColdBooting(text(error)));
                let (mut vm, backing, _) = self.restore(old, RestoreMode::PoweredOff).map_err(text)?;
                boot_as_configured(&self.settings.machine(), &mut *vm).map_err(text)?;
                (vm, backing, Start::Booted)
            }
            Err(error) if needs_cold_boot(&error) => {
                return Err(format!("{}; --cold-boot boots the snapshot's disk instead", text(error)));
            }
            Err(error) => return Err(text(error)),
        };
        match at.parent.zip(remote) {
            Some((left, remote)) => backing.fill_left(left, remote, self.reports.clone()).map_err(text)?,
            None => backing.fill(self.reports.clone()),
        }
        let restored = revert.old_seq();
        self.install(vm, at, Some(backing), start);
        self.running()?.reverts(revert);
        self.running()?.save_cuts_at_once();
        // No client reaches the old state before it is the newest snapshot.
        self.take_snapshot()
            .map_err(|why| format!("the old state cannot be saved as a new snapshot: {why}"))?;
        self.announce_since(start, Some(restored), at.seq + 1);
        Ok(())
    }

    fn restorer(&self, mode: RestoreMode) -> Restorer<'_> {
        Restorer { settings: &self.settings, cancelled: &self.cancelled, mode }
    }

    /// Restores a snapshot in this node's store.
    fn restore(
        &self,
        snapshot: SnapshotId,
        mode: RestoreMode,
    ) -> Result<(Box<dyn Vm>, Backing, Start), PrepareError> {
        let restorer = self.restorer(mode);
        let remote = restorer.gather(snapshot)?;
        let Prepared { vm, backing, .. } =
            restorer.prepare_or_repair(snapshot, remote, |what| self.report(VmReport::Warning(what)))?;
        let (vm, start) = boot_if_cut(&self.settings, vm.resume()?)?;
        Ok((vm, backing, start))
    }

    /// Brings the VM in line with the settings that can change while it runs.
    pub(super) fn apply_settings(&mut self) {
        let Slot::Running(running) = &mut self.vm else { return };
        let spec = &self.settings.spec;
        running.reconfigure(&self.settings);
        let mut errors = Vec::new();
        let is_ejected = spec.self_contained && spec.iso.is_none();
        if is_ejected && running.vm().hardware().is_some_and(|hardware| hardware.has_iso) {
            errors.extend(running.vm().eject().err());
            running.refresh();
        }
        let vm = running.vm();
        vm.gateway()
            .zip(spec.gateway.clone())
            .into_iter()
            .for_each(|(gateway, settings)| gateway.configure(settings));
        let ports = |forwards: &[PortForward]| -> BTreeSet<u16> {
            forwards.iter().map(|forward| forward.guest_port).collect()
        };
        if vm.power() == Power::On && ports(vm.forwards()) != ports(&spec.forwards) {
            errors.extend(vm.set_forwards(&spec.forwards).err());
            self.ports.iter().for_each(|ports| ports.replace(vm.forwards()));
        }
        let lacks_gateway =
            vm.power() == Power::On && vm.gateway().is_none() && vm.gateway_warning().is_none();
        let needs_gateway =
            spec.gateway.as_ref().is_some_and(|it| it.has_real_addresses || !it.udp_ports.is_empty());
        if lacks_gateway && needs_gateway {
            let what = "real client addresses and UDP forwards take effect at the next move or restart";
            self.report(VmReport::Warning(what.to_owned()));
        }
        for error in errors {
            self.report(VmReport::Warning(format!(
                "a new setting takes effect only at the next start: {}",
                text(error)
            )));
        }
    }
}
