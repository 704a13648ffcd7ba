//! Edits a configuration file, preserving its comments and formatting.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use sustain_base::{Access, replace_shared_file};
use sustain_proto::ServiceName;
use toml_edit::ser::to_document;
use toml_edit::{ArrayOfTables, DocumentMut, Item, Table};

use super::consent::Consent;
use super::load::{ConfigError, parse};
use super::settings::ServiceSettings;

/// An error from editing a configuration. The file is unchanged.
#[derive(Debug, thiserror::Error)]
pub enum EditError {
    /// The configuration was invalid before the edit.
    #[error("cannot edit {path} because it is invalid")]
    Before {
        /// The file.
        path: PathBuf,
        /// The validation error.
        source: Box<ConfigError>,
    },
    /// The configuration would be invalid after the edit.
    #[error("the change would make the configuration invalid")]
    After {
        /// The validation error.
        source: Box<ConfigError>,
    },
    /// A service with this name already exists.
    #[error("{path} already has a service {service}")]
    Exists {
        /// The file.
        path: PathBuf,
        /// The service.
        service: ServiceName,
    },
    /// There is no such service.
    #[error("{path} has no service {service}")]
    Absent {
        /// The file.
        path: PathBuf,
        /// The service.
        service: ServiceName,
    },
    /// The configuration is valid, but written in a form that cannot be edited.
    #[error("{path}: {what}")]
    Layout {
        /// The file.
        path: PathBuf,
        /// The problem.
        what: &'static str,
    },
    /// The file cannot be written.
    #[error("cannot write {path}")]
    Write {
        /// The file.
        path: PathBuf,
        /// The system's error.
        source: io::Error,
    },
}

/// Appends a service to a configuration's text, without the `omitted` keys, which so get their defaults. Returns the
/// new text, and the settings that the node will have for the service.
///
/// # Errors
/// If a service with that name exists, or the result would be invalid.
pub fn add_service(
    text: &str,
    path: &Path,
    service: &ServiceSettings,
    omitted: &[&str],
) -> Result<(String, ServiceSettings), EditError> {
    let added = append(text, path, service, omitted)?;
    let invalid = |source| EditError::After { source: Box::new(source) };
    let mut before = parse(text, path).map_err(invalid)?;
    before.recall_defaults();
    let mut after = parse(&added, path).map_err(invalid)?;
    after.recorded_defaults = before.recorded_defaults;
    let absent = || EditError::Absent { path: path.to_owned(), service: service.name.clone() };
    let settings = after.file_services().pop().ok_or_else(absent)?;
    Ok((added, settings))
}

fn append(text: &str, path: &Path, service: &ServiceSettings, omitted: &[&str]) -> Result<String, EditError> {
    let mut document = open(text, path)?;
    let services = services(&mut document, path)?;
    if position(services, &service.name).is_some() {
        return Err(EditError::Exists { path: path.to_owned(), service: service.name.clone() });
    }
    let failed = |_| EditError::Layout { path: path.to_owned(), what: "the service cannot be serialized" };
    let mut table = to_document(&service.config).map_err(failed)?.as_table().clone();
    table.extend(to_document(&service.options).map_err(failed)?.as_table().clone());
    table.retain(|key, _| !omitted.contains(&key));
    expand_inline_tables(&mut table);
    if let Some(vm) = table.get_mut("vm").and_then(Item::as_table_mut) {
        vm.extend(to_document(&service.hardware).map_err(failed)?.as_table().clone());
    }
    table.decor_mut().set_prefix("\n");
    services.push(table);
    close(&document, path)
}

/// Removes a service from a configuration's text.
///
/// # Errors
/// If the service does not exist, or the result would be invalid.
pub fn remove_service(text: &str, path: &Path, service: &ServiceName) -> Result<String, EditError> {
    let mut document = open(text, path)?;
    let services = services(&mut document, path)?;
    let absent = || EditError::Absent { path: path.to_owned(), service: service.clone() };
    let found = position(services, service).ok_or_else(absent)?;
    services.remove(found);
    close(&document, path)
}

/// Sets the `secret-file` of a service in a configuration's text.
///
/// # Errors
/// If the service does not exist, or the result would be invalid.
pub fn give_secret(text: &str, path: &Path, service: &ServiceName, file: &str) -> Result<String, EditError> {
    let mut document = open(text, path)?;
    let services = services(&mut document, path)?;
    let absent = || EditError::Absent { path: path.to_owned(), service: service.clone() };
    let found = position(services, service).and_then(|found| services.get_mut(found)).ok_or_else(absent)?;
    found.insert("secret-file", toml_edit::value(file));
    close(&document, path)
}

/// Sets `allow` in a configuration's text.
///
/// # Errors
/// If the configuration is invalid.
pub fn set_allowed(text: &str, path: &Path, allowed: &BTreeSet<Consent>) -> Result<String, EditError> {
    let mut document = open(text, path)?;
    let mut list: toml_edit::Value = allowed.iter().map(|consent| consent.as_str()).collect();
    let entry = document.entry("allow").or_insert(Item::None);
    if let Some(old) = entry.as_value() {
        list.decor_mut().clone_from(old.decor());
    }
    *entry = Item::Value(list);
    close(&document, path)
}

const INLINE: &str = "`services` is written as one value; write each service as a table `[[services]]`";

fn open(text: &str, path: &Path) -> Result<DocumentMut, EditError> {
    let before = |source| EditError::Before { path: path.to_owned(), source: Box::new(source) };
    parse(text, path).map_err(before)?;
    // `toml_edit` accepts everything that `toml` does.
    let layout = |_| EditError::Layout { path: path.to_owned(), what: "the file cannot be edited" };
    text.parse::<DocumentMut>().map_err(layout)
}

fn close(document: &DocumentMut, path: &Path) -> Result<String, EditError> {
    let text = document.to_string();
    parse(&text, path).map_err(|source| EditError::After { source: Box::new(source) })?;
    Ok(text)
}

/// The services' tables. `None` if they are written as a non-empty inline array.
fn services<'a>(document: &'a mut DocumentMut, path: &Path) -> Result<&'a mut ArrayOfTables, EditError> {
    let table = document.as_table_mut();
    if table.get("services").and_then(Item::as_array).is_some_and(toml_edit::Array::is_empty) {
        // Remove the empty array, so that the tables are appended instead of taking its position.
        table.remove("services");
    }
    let none = || Item::ArrayOfTables(ArrayOfTables::new());
    let services = table.entry("services").or_insert_with(none).as_array_of_tables_mut();
    services.ok_or_else(|| EditError::Layout { path: path.to_owned(), what: INLINE })
}

fn position(services: &ArrayOfTables, name: &ServiceName) -> Option<usize> {
    let named = |table: &Table| table.get("name").and_then(Item::as_str) == Some(name.as_str());
    services.iter().position(named)
}

/// Converts inline tables, and arrays of them, to tables with headers, which are easier to read and annotate.
fn expand_inline_tables(table: &mut Table) {
    for (_, item) in table.iter_mut() {
        let is_tables =
            item.as_array().is_some_and(|list| list.iter().all(toml_edit::Value::is_inline_table));
        let new = match std::mem::take(item) {
            inner if inner.is_inline_table() => inner.into_table().map(Item::Table),
            list if is_tables => list.into_array_of_tables().map(Item::ArrayOfTables),
            other => Err(other),
        };
        // Other values are unchanged.
        *item = new.unwrap_or_else(|other| other);
    }
}

/// Replaces a configuration file atomically, preserving its owner and mode.
///
/// # Errors
/// If the file cannot be written, in which case it is unchanged.
pub fn save(path: &Path, text: &str) -> Result<(), EditError> {
    let failed = |source| EditError::Write { path: path.to_owned(), source };
    // Replace the target of a symlink, not the link.
    let target = fs::canonicalize(path).map_err(failed)?;
    let metadata = fs::metadata(&target).map_err(failed)?;
    replace_shared_file(&target, text.as_bytes(), Access::of(&metadata)).map_err(failed)
}
