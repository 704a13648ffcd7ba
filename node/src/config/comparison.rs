//! Logic: compares the settings of a service between two nodes, and before and after a change.

use sustain_proto::human::Size;

use super::ResolvedService;
use super::rules::{Agree, Change, Setting, text};
use super::table::SETTINGS;

/// Names and values. Paths and addresses are left out, because they may differ.
pub(crate) type Definition = Vec<(String, String)>;

/// Describes the settings that both nodes have and that differ. Another release may compare fewer or more settings.
pub(crate) fn difference(own: &Definition, other: &Definition) -> Option<String> {
    let differs = |(name, value): &(String, String)| {
        let (_, theirs) = other.iter().find(|(key, theirs)| key == name && theirs != value)?;
        Some(format!("{name} {value} instead of {theirs}"))
    };
    let all: Vec<String> = own.iter().filter_map(differs).collect();
    (!all.is_empty()).then(|| all.join(", "))
}

impl ResolvedService {
    /// The settings that must be equal on all nodes.
    pub(crate) fn agreed(&self) -> Definition {
        let entry = |setting: &Setting| {
            let value = (setting.value)(self)?;
            match setting.agree {
                Agree::No => None,
                Agree::Value(name) => Some((name.into(), text(&value))),
                Agree::Presence(name) if value.is_null() => Some((name.into(), "not set".into())),
                Agree::Presence(name) => Some((name.into(), "set".into())),
                Agree::Text(name, describe) => Some((name.into(), describe(self)?)),
            }
        };
        SETTINGS.iter().filter_map(entry).collect()
    }

    /// The settings whose values differ from those of `old`.
    pub(super) fn changes(&self, old: &Self) -> impl Iterator<Item = &'static Setting> {
        SETTINGS.iter().filter(move |setting| (setting.value)(self) != (setting.value)(old))
    }

    /// Whether a majority of the nodes must accept the change from `old`.
    pub(crate) fn needs_majority(&self, old: &Self) -> bool {
        self.changes(old).any(|setting| setting.change == Change::Majority)
    }

    /// The names of the changes from `old` that the guest sees only after a restart.
    pub(super) fn restart_reasons(&self, old: &Self) -> Vec<&'static str> {
        if self.vm.is_none() || old.vm.is_none() {
            return Vec::new();
        }
        let name = |setting: &Setting| match setting.change {
            Change::Restart(name) | Change::Hardware(name) => Some(name),
            _ => None,
        };
        self.changes(old).filter_map(name).collect()
    }

    /// Why a service with the settings `old` cannot be given these, if it cannot.
    pub(super) fn change_obstacle(&self, old: &Self) -> Option<String> {
        match (old.disk_size, self.disk_size) {
            (Some(now), new) if new < Some(now) => {
                return Some(format!("a disk cannot shrink, and this one has {}", Size(now.get())));
            }
            (None, Some(_)) => return Some("it has no disk to resize".to_owned()),
            _ => {}
        }
        let fixed = self.changes(old).find_map(|setting| {
            let is_set = |service| (setting.value)(service).is_some_and(|value| !value.is_null());
            match setting.change {
                Change::Never(name) => Some(name),
                Change::BootFile if is_set(self) != is_set(old) => Some("boot files"),
                Change::Eject if !is_set(old) => Some("boot files"),
                _ => None,
            }
        })?;
        Some(format!("its {fixed} cannot be changed"))
    }
}
