//! Assigns, selects and prints the stored keys of a service, as the table of settings describes them.

use serde::Serialize;
use serde_json::{Map, Value};

use super::defaults::Omitted;
use super::rules::{Agree, Change, Flag, Section, Setting, text};
use super::table::SETTINGS;
use super::{Defaults, ResolvedService, ServiceOptions, ServiceSettings, VmOptions};

/// An error from assigning settings.
#[derive(Debug, thiserror::Error)]
pub enum AssignError {
    /// The table has no row for a field.
    #[error("there is no setting `{0}`")]
    Unknown(String),
    /// A setting of the VM was given for a service of the command driver.
    #[error("the service has no virtual hardware")]
    NoVm,
    /// A value does not have the type of its setting.
    #[error("the value of a setting is invalid")]
    Value(#[from] serde_json::Error),
}

impl Section {
    /// The section's keys, as a configuration file spells them.
    pub(crate) fn keys(self) -> Vec<String> {
        SETTINGS.iter().filter(|setting| setting.section == self).map(Setting::key).collect()
    }
}

impl Setting {
    fn key(&self) -> String {
        self.field.replace('_', "-")
    }

    /// The setting as a line of a configuration file.
    fn line(&self, service: &ResolvedService) -> Option<String> {
        Some(format!("{} = {}", self.key(), (self.value)(service)?))
    }

    /// Whether a node that lacks the setting would differ from its peers or treat clients differently.
    fn is_essential(&self) -> bool {
        self.is_for_clients || !matches!(self.agree, Agree::No)
    }

    /// Whether the key is an option that the service could omit without effect, and that confirms no choice.
    fn is_redundant(&self, service: &ServiceSettings) -> bool {
        let mut without = service.clone();
        (self.clear)(&mut without);
        let is_choice = self.stores_default && without.options != service.options;
        self.section == Section::Options
            && !is_choice
            && (self.value)(&without.resolve()) == (self.value)(&service.resolve())
    }
}

impl ServiceSettings {
    /// The options without which a joining node must not run the service, except those that have their default.
    pub(crate) fn essential_options(&self) -> ServiceOptions {
        self.select(Setting::is_essential)
    }

    /// The options that are neither essential nor have their default.
    pub(crate) fn other_options(&self) -> ServiceOptions {
        self.select(|setting| !setting.is_essential())
    }

    /// The options that do not have their default.
    pub(crate) fn effective_options(&self) -> ServiceOptions {
        self.select(|_| true)
    }

    /// The wanted options, without those that have their default.
    pub(super) fn select(&self, is_wanted: fn(&Setting) -> bool) -> ServiceOptions {
        let mut selected = self.clone();
        for setting in SETTINGS {
            if !is_wanted(setting) || setting.is_redundant(self) {
                (setting.clear)(&mut selected);
            }
        }
        selected.options
    }
}

/// Stores each field of `given` that is not `None` in the setting of the same name.
///
/// # Errors
/// If a field is not a setting of this service, or has the wrong type.
pub fn assign(service: &mut ServiceSettings, given: &impl Serialize) -> Result<(), AssignError> {
    let fields: Map<String, Value> = serde_json::from_value(serde_json::to_value(given)?)?;
    for (field, value) in fields {
        let setting = SETTINGS.iter().find(|it| it.field == field).ok_or(AssignError::Unknown(field))?;
        if value.is_null() {
            continue;
        }
        (setting.store)(service, value)?;
        if setting.is_redundant(service) {
            (setting.clear)(service);
        }
    }
    Ok(())
}

/// Whether `given` has a value for a setting whose pending restart `service set` retries.
pub fn names_hardware(given: &impl Serialize) -> bool {
    let fields = serde_json::to_value(given).unwrap_or_default();
    SETTINGS.iter().any(|it| matches!(it.change, Change::Hardware(_)) && !fields[it.field].is_null())
}

/// The unquoted arguments with which `service add` reproduces the service.
#[must_use]
pub fn add_arguments(service: &ServiceSettings) -> Vec<String> {
    let resolved = service.resolve();
    let mut words = Vec::new();
    for setting in SETTINGS.iter().filter(|setting| !setting.is_redundant(service)) {
        let (name, given) = match setting.flag {
            Flag::None => continue,
            Flag::Key => (setting.key(), (setting.value)(&resolved).unwrap_or_default()),
            Flag::Named(name, values) => (name.to_owned(), values(&resolved).into()),
        };
        let flag = format!("--{name}");
        match given {
            Value::Null | Value::Bool(false) => {}
            Value::Bool(true) => words.push(flag),
            Value::Array(all) => words.extend(all.iter().flat_map(|value| [flag.clone(), text(value)])),
            value => words.extend([flag, text(&value)]),
        }
    }
    words
}

/// The lines of the service's table that `service add` cannot write: its options, and what nodes must agree on.
#[must_use]
pub fn lines_without_flag(service: &ServiceSettings) -> Vec<String> {
    let mut plain = super::service::default_service(service.name.clone(), String::new());
    plain.driver = service.driver;
    let plain = ServiceSettings::from(plain).resolve();
    let resolved = service.resolve();
    let is_needed = |setting: &Setting| match setting.section {
        Section::Frozen => setting.is_essential() && (setting.value)(&resolved) != (setting.value)(&plain),
        // Only the former defaults need to be named.
        Section::Options if setting.field == "defaults" => resolved.defaults == Defaults::Former,
        Section::Options => !setting.is_redundant(service),
        Section::Hardware => false,
    };
    let lacking = SETTINGS.iter().filter(|it| matches!(it.flag, Flag::None) && is_needed(it));
    lacking.filter_map(|setting| setting.line(&resolved)).collect()
}

/// The lines of the service's table `vm` that `service add` cannot write.
#[must_use]
pub fn vm_lines_without_flag(service: &ServiceSettings) -> Vec<String> {
    let mut plain = ServiceSettings { hardware: VmOptions::default(), ..service.clone() };
    if service.options.defaults == Some(Defaults::Current) {
        plain.apply_current_defaults(Omitted::default());
    }
    let plain = plain.resolve();
    let resolved = service.resolve();
    let is_needed = |setting: &&Setting| match setting.section {
        // Its default follows from the other keys.
        Section::Hardware if setting.field == "cold_boot" => service.hardware.cold_boot.is_some(),
        Section::Hardware => (setting.value)(&resolved) != (setting.value)(&plain),
        Section::Frozen | Section::Options => false,
    };
    SETTINGS.iter().filter(is_needed).filter_map(|setting| setting.line(&resolved)).collect()
}
