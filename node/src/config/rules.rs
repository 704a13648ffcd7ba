//! The columns of the table of settings, and the macro that turns its rows into the resolved model of a service.

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::keys::AssignError;
use super::{ResolvedService, ServiceSettings};

/// A row of the table.
pub(super) struct Setting {
    /// The name of the field that stores the setting.
    pub(super) field: &'static str,
    pub(super) section: Section,
    /// Returns the value in effect, or none if the setting needs a VM that the service lacks.
    pub(super) value: fn(&ResolvedService) -> Option<Value>,
    /// Parses a value as the type of the field, and stores it.
    pub(super) store: fn(&mut ServiceSettings, Value) -> Result<(), AssignError>,
    /// Removes the stored value of a key of [`Section::Options`].
    pub(super) clear: fn(&mut ServiceSettings),
    pub(super) agree: Agree,
    pub(super) change: Change,
    pub(super) flag: Flag,
    /// Whether the setting concerns clients, which any node may accept. A joining node must adopt such a setting.
    pub(super) is_for_clients: bool,
    /// Whether a given value is stored and offered even if it equals the default, because that default varies or the
    /// value confirms it. Other defaults are left out, so that a release without the key can read the settings.
    pub(super) stores_default: bool,
}

/// The type that stores a key.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Section {
    /// The key is in a table that a stored definition cannot extend, such as `ServiceConfig`.
    Frozen,
    /// The key is in `ServiceOptions`.
    Options,
    /// The key is in `VmOptions`.
    Hardware,
}

/// What all nodes must agree on. Nodes exchange the name and the text, so neither may change after a release.
pub(super) enum Agree {
    No,
    Value(&'static str),
    /// The nodes agree on whether the key is set. Its value is a path, which may differ.
    Presence(&'static str),
    /// The nodes agree on the function's result, if it has one.
    Text(&'static str, fn(&ResolvedService) -> Option<String>),
}

/// What it takes to change the setting of a created service. The names appear in messages.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Change {
    /// The change takes effect at once.
    Live,
    /// The setting decides which nodes may serve or what counts as durable, so two sides of a partition must agree.
    Majority,
    /// The guest sees the change after a restart.
    Restart(&'static str),
    /// The guest sees the change after a restart, which `service set` retries if it is given the same value again.
    Hardware(&'static str),
    /// The file can be neither added nor removed.
    BootFile,
    /// The file can be removed, but not added.
    Eject,
    Never(&'static str),
}

/// The option of `service add` with which `join` reproduces the setting.
pub(super) enum Flag {
    None,
    /// The option has the name and the values of the key.
    Key,
    Named(&'static str, fn(&ResolvedService) -> Vec<String>),
}

impl Setting {
    /// Returns a row without any rules.
    pub(super) const fn new(
        section: Section,
        value: fn(&ResolvedService) -> Option<Value>,
        store: fn(&mut ServiceSettings, Value) -> Result<(), AssignError>,
    ) -> Self {
        Self {
            field: "",
            section,
            value,
            store,
            clear: |_| (),
            agree: Agree::No,
            change: Change::Live,
            flag: Flag::None,
            is_for_clients: false,
            stores_default: false,
        }
    }
}

/// Converts a field for comparisons. Only a path that is not UTF-8 fails to serialize, and it still counts as set.
pub(super) fn value(field: &impl Serialize) -> Option<Value> {
    Some(serde_json::to_value(field).unwrap_or_else(|_| "?".into()))
}

/// Formats a value without the quotes of a string.
pub(super) fn text(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

pub(super) fn parse<T: DeserializeOwned>(field: &mut T, given: Value) -> Result<(), AssignError> {
    *field = serde_json::from_value(given)?;
    Ok(())
}

/// Builds the part of a row that reads and writes a field, from the place that stores it.
macro_rules! access {
    (spec.$field:ident) => {
        Setting::new(Section::Frozen, |it| value(&it.$field), |it, new| parse(&mut it.$field, new))
    };
    (config.$field:ident) => {
        Setting::new(Section::Frozen, |it| value(&it.$field), |it, new| parse(&mut it.config.$field, new))
    };
    (vm.$field:ident) => {
        Setting::new(
            Section::Frozen,
            |it| value(&it.vm.as_ref()?.$field),
            |it, new| parse(&mut it.config.vm.as_mut().ok_or(super::keys::AssignError::NoVm)?.$field, new),
        )
    };
    (hardware.$field:ident) => {
        Setting::new(Section::Hardware, |it| value(&it.$field), |it, new| parse(&mut it.hardware.$field, new))
    };
    (options.$field:ident) => {
        Setting {
            clear: |it| it.options.$field = Default::default(),
            ..Setting::new(
                Section::Options,
                |it| value(&it.$field),
                |it, new| parse(&mut it.options.$field, new),
            )
        }
    };
}

/// Defines `SETTINGS` and `ResolvedService` from rows of the form `place.field: Type = value => { columns }`.
///
/// The value may use the stored settings, the field as it was given, and the fields of earlier rows. The row of a
/// frozen key has neither a type nor a value, because deserialization has already applied its default.
macro_rules! settings {
    (|$stored:ident, $given:ident| $(
        $place:ident.$field:ident $(: $type:ty = $value:expr)? => { $($column:ident: $rule:expr),* $(,)? }
    )*) => {
        pub(super) const SETTINGS: &[Setting] =
            &[$(Setting { field: stringify!($field), $($column: $rule,)* ..access!($place.$field) }),*];

        /// A service as this node runs it, with every default applied. [`ServiceSettings`] documents the fields.
        #[derive(Debug, Clone, PartialEq, Eq)]
        pub(crate) struct ResolvedService {
            config: ServiceConfig,
            pub(crate) is_created: bool,
            pub(crate) adapts_tolerance: bool,
            /// Nobody has asked for asynchronous mode, and no other setting requires it.
            pub(crate) is_async_unasked: bool,
            pub(crate) reach: Reach,
            pub(crate) lan_interface: Option<String>,
            $($(pub(crate) $field: $type,)?)*
        }

        impl ServiceSettings {
            /// Applies the defaults.
            pub(crate) fn resolve(&self) -> ResolvedService {
                let $stored = self.clone();
                $($(
                    let $given = $stored.$place.$field;
                    let $field: $type = $value;
                )?)*
                let Self { config, is_created, adapts_tolerance, reach, lan_interface, .. } = $stored;
                // The cast changes nothing. It limits the repetition to the rows that have a type.
                ResolvedService {
                    is_async_unasked: self.is_async_unasked(),
                    config, is_created, adapts_tolerance, reach, lan_interface, $($($field: $field as $type,)?)*
                }
            }
        }
    };
}

pub(super) use {access, settings};
