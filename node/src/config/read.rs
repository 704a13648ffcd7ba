//! Deserializes a configuration's text. Each table's keys are divided between a released type and the type with its
//! newer keys; both keep their positions in the text, so that errors show the line.

use serde::Deserialize;
use toml::Spanned;
use toml::de::{DeTable, DeValue, Deserializer, Error};

use super::defaults::{Omitted, Record};
use super::settings::ServiceKeys;
use super::{Config, DnsRecords, NodeOptions, NodeSettings, Section, VmOptions};

/// Deserializes a node's file, without validating it.
pub(super) fn node(text: &str) -> Result<NodeSettings, Error> {
    let read = || {
        let mut root = DeTable::parse(text)?;
        let options = take(root.get_mut(), NodeOptions::KEYS)?;
        let mut newer = Vec::new();
        if let Some(DeValue::Array(services)) = root.get_mut().get_mut("services").map(Spanned::get_mut) {
            for service in services.iter_mut() {
                if let DeValue::Table(service) = service.get_mut() {
                    newer.push(take_from_service(service)?);
                }
            }
        }
        let dns_records = match root.get_mut().get_mut("dns").map(Spanned::get_mut) {
            Some(DeValue::Table(dns)) => take(dns, DnsRecords::KEYS)?,
            _ => DnsRecords::default(),
        };
        let names = super::addresses::replace_host_names(root.get_mut())?;
        let config = Config::deserialize(Deserializer::from(root))?;
        let service_keys = config.services.iter().map(|service| service.name.clone()).zip(newer).collect();
        let host_names =
            config.nodes.iter().zip(names).filter_map(|(node, name)| Some((node.id, name?))).collect();
        Ok(NodeSettings {
            config,
            options,
            service_keys,
            recorded_defaults: Record::new(),
            host_names,
            dns_records,
        })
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
