//! Pins the state that a reboot or an update leaves, and removes the pins of earlier ones.

use std::error::Error;

use sustain_base::error_chain;
use sustain_failover::operation::{Occasion, Step};
use sustain_proto::PinName;

use super::messages::VmReport;
use super::running::Position;
use super::thread::Worker;

/// The pins that a service keeps for each occasion.
const PINS_KEPT: usize = 3;

/// The start of the name of a snapshot's pin. Eight digits of its term's nonce follow, to keep services apart.
fn prefix(occasion: Occasion, seq: u64) -> String {
    match occasion {
        Occasion::Reboot => format!("before-reboot-{seq}-"),
        Occasion::Update => format!("before-update-{seq}-"),
    }
}

fn name_of(occasion: Occasion, position: Position) -> Result<PinName, Box<dyn Error>> {
    Ok(PinName::new(format!("{}{:08x}", prefix(occasion, position.seq), position.term.nonce as u32))?)
}

/// Selects the pins to remove from those of one service, which are given with the numbers of their snapshots.
fn surplus(occasion: Occasion, mut pins: Vec<(u64, PinName)>) -> Vec<PinName> {
    pins.retain(|(seq, name)| {
        let nonce = name.as_str().strip_prefix(&prefix(occasion, *seq));
        nonce.is_some_and(|nonce| nonce.len() == 8 && u32::from_str_radix(nonce, 16).is_ok())
    });
    pins.sort();
    let count = pins.len().saturating_sub(PINS_KEPT);
    // A series of failed boots must not displace the failure that began it.
    let spared = usize::from(occasion == Occasion::Reboot);
    pins.into_iter().skip(spared).take(count).map(|(_, name)| name).collect()
}

impl Worker {
    /// Takes a snapshot and pins it. The guest then stays paused, unless that fails.
    pub(super) fn pin(&mut self, occasion: Occasion) -> Result<(), String> {
        if occasion == Occasion::Update {
            self.sync_guest();
        }
        let position = self.save_paused()?;
        match self.set_pin(occasion, position) {
            Ok(name) => {
                self.report(VmReport::Awaits(position.seq));
                self.report(VmReport::Pinned(name));
                Ok(())
            }
            Err(error) => {
                self.step(Step::Thaw)?;
                Err(format!("the current state cannot be pinned: {}", error_chain(&*error)))
            }
        }
    }

    fn set_pin(&self, occasion: Occasion, position: Position) -> Result<PinName, Box<dyn Error>> {
        let name = name_of(occasion, position)?;
        self.settings.store.pin(position.parent.ok_or("there is no snapshot")?, &name)?;
        if occasion == Occasion::Reboot {
            self.remove_surplus(occasion, &name)?;
        }
        Ok(name)
    }

    fn remove_surplus(&self, occasion: Occasion, newest: &PinName) -> Result<(), Box<dyn Error>> {
        let store = &self.settings.store;
        let own = store.pins()?.into_iter().filter(|pin| pin.service == self.settings.service);
        for old in surplus(occasion, own.map(|pin| (pin.seq, pin.name)).collect()) {
            if old != *newest {
                store.unpin(&old)?;
            }
        }
        Ok(())
    }

    /// Removes the pins that are obsolete after the update that began at `position`. The pin of a failed update has the
    /// version that is running, and must not displace those of earlier versions.
    pub(super) fn tidy_update_pins(&self, position: Position, has_succeeded: bool) {
        let removed = name_of(Occasion::Update, position).and_then(|name| {
            if has_succeeded {
                return self.remove_surplus(Occasion::Update, &name);
            }
            self.settings.store.unpin(&name)?;
            Ok(())
        });
        if let Err(error) = removed {
            self.report(VmReport::Warning(format!(
                "cannot remove the pin of an update: {}",
                error_chain(&*error)
            )));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_pins_are_removed_but_never_an_operators() {
        let mut pins =
            vec![(1, "before-update-1-mine".parse().unwrap()), (2, "before-reboot".parse().unwrap())];
        for seq in [11, 8, 9, 10] {
            for occasion in [Occasion::Reboot, Occasion::Update] {
                pins.push((seq, (prefix(occasion, seq) + "0000abcd").parse().unwrap()));
            }
        }
        assert_eq!(surplus(Occasion::Update, pins.clone()), ["before-update-8-0000abcd".parse().unwrap()]);
        assert_eq!(surplus(Occasion::Reboot, pins), ["before-reboot-9-0000abcd".parse().unwrap()]);
    }

    #[test]
    fn the_prefixes_are_frozen() {
        let prefixes = [Occasion::Reboot, Occasion::Update].map(|occasion| prefix(occasion, 42).into_bytes());
        crate::frozen::assert_bytes("pin-prefix", &prefixes);
    }
}
