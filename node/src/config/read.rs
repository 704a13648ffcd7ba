//! Deserializes a configuration's text. A service's keys are divided among the three tables that a definition stores.
//! They keep their positions in the text, so that errors show the line.

use serde::Deserialize;
use toml::Spanned;
use toml::de::{DeTable, DeValue, Deserializer, Error};

use super::defaults::Omitted;
use super::node::ServiceKeys;
use super::{Config, Section, VmOptions};

/// Deserializes a node's file, without validating it.
pub(super) fn node(text: &str) -> Result<Config, Error> {
    let read = || {
        let mut root = DeTable::parse(text)?;
        let mut keys = Vec::new();
        if let Some(DeValue::Array(services)) = root.get_mut().get_mut("services").map(Spanned::get_mut) {
            for service in services.iter_mut() {
                if let DeValue::Table(service) = service.get_mut() {
                    keys.push(take_from_service(service)?);
                }
            }
        }
        let names = super::addresses::replace_host_names(root.get_mut())?;
        let config = Config::deserialize(Deserializer::from(root))?;
        let service_keys = config.services.iter().map(|service| service.name.clone()).zip(keys).collect();
        let host_names =
            config.nodes.iter().zip(names).filter_map(|(node, name)| Some((node.id, name?))).collect();
        Ok(Config { service_keys, host_names, ..config })
    };
    read().map_err(|mut error: Error| {
        error.set_input(Some(text));
        error
    })
}

fn take_from_service(service: &mut DeTable<'_>) -> Result<ServiceKeys, Error> {
    let hardware = match service.get_mut("vm").map(Spanned::get_mut) {
        Some(DeValue::Table(vm)) => take(vm, &Section::Hardware.keys())?,
        _ => VmOptions::default(),
    };
    let omitted = Omitted {
        interval: !service.contains_key("interval"),
        keep_hourly: !service.contains_key("keep-hourly"),
        keep_daily: !service.contains_key("keep-daily"),
    };
    Ok(ServiceKeys { options: take(service, &Section::Options.keys())?, hardware, omitted })
}

/// Removes `keys` from the table and deserializes them.
fn take<'text, T: Deserialize<'text>>(
    table: &mut DeTable<'text>,
    keys: &[impl AsRef<str>],
) -> Result<T, Error> {
    let taken: DeTable<'text> = keys.iter().filter_map(|key| table.remove_entry(key.as_ref())).collect();
    T::deserialize(Deserializer::from(Spanned::new(0..0, taken)))
}
