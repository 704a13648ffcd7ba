//! Tests of the table of settings, and of what derives from it.

use std::collections::BTreeSet;
use std::os::unix::ffi::OsStrExt;

use serde_json::json;

use super::comparison::{Definition, difference};
use super::keys::{AssignError, add_arguments, assign, lines_without_flag, names_hardware};
use super::*;

const VM: &str = "vm = { memory = '1GiB', disk = 'd' }";
const COMMAND: &str = "driver = 'command'\ncommand.folder = '/'";

fn service(keys: &str) -> ServiceSettings {
    toml::from_str::<ServiceConfig>(&format!("name = 's'\nfirst-server = 'a'\n{keys}")).unwrap().into()
}

fn with(mut service: ServiceSettings, given: &serde_json::Value) -> ServiceSettings {
    assign(&mut service, given).unwrap();
    service
}

#[test]
fn every_newer_key_has_a_row() {
    for (section, error) in [
        (Section::Options, toml::from_str::<ServiceOptions>("unknown = 1").unwrap_err()),
        (Section::Hardware, toml::from_str::<VmOptions>("unknown = 1").unwrap_err()),
    ] {
        // The error lists the fields of the type after the unknown one.
        let fields: BTreeSet<_> = error.message().split('`').skip(3).step_by(2).map(str::to_owned).collect();
        assert_eq!(BTreeSet::from_iter(section.keys()), fields);
    }
}

#[test]
fn commands_and_files_have_the_same_defaults() {
    let read = service("").config;
    assert_eq!(service::default_service(read.name.clone(), "a".to_owned()), read);
}

#[test]
fn a_node_of_release_0ad108b5_sees_no_difference() {
    let keys = "election = 'newest'\nmerge.helper = '/m'\nforwards = [\
                { listen = '0.0.0.0:1', guest-port = 110 }, { listen = '0.0.0.0:2', guest-port = 25 }]";
    for (workload, driver, hardware) in [
        (VM, "qemu", ";memory=1.0 GiB;cpus=1;disk=set;outbound=false;client addresses=hidden"),
        (COMMAND, "command", ""),
    ] {
        let sent = format!(
            "type=1;durability=async;tolerance=1;site durability=false;driver={driver};merge helper=set;\
             guest ports=[25, 110];PROXY ports=[25]{hardware}"
        );
        let pairs = sent.split(';').map(|entry| entry.split_once('=').unwrap());
        let released: Definition = pairs.map(|(name, value)| (name.into(), value.into())).collect();
        let service = with(service(&format!("{keys}\n{workload}")), &json!({ "proxy_protocol": [25] }));
        let own = service.resolve().agreed();
        assert!(released.iter().all(|entry| own.contains(entry)), "{own:?}");
        assert_eq!(difference(&own, &released), None);
        assert_eq!(difference(&released, &own), None);
        assert!(own.len() < sustain_proto::limits::DEFINITION_SETTINGS_MAX, "the host adds its accelerator");
    }
}

#[test]
fn a_disk_whose_path_is_not_text_counts_as_set() {
    let mut other = service(VM);
    other.config.vm.as_mut().unwrap().disk = Some(std::ffi::OsStr::from_bytes(b"/\xff").into());
    assert_eq!(other.difference_from(&service(VM)), None);
}

#[test]
fn only_a_default_that_varies_is_stored_and_offered() {
    let given = json!({ "max_connections": 10_000, "site_durability": false, "idle_interval": null });
    let service = with(service(VM), &given);
    assert_eq!(toml::to_string(&service.options).unwrap(), "site-durability = false\n");
    assert_eq!(service.essential_options(), service.options);
}

#[test]
fn wrong_assignments_are_refused() {
    let error = |given| assign(&mut service(COMMAND), &given).unwrap_err();
    assert!(matches!(error(json!({ "colour": null })), AssignError::Unknown(_)));
    assert!(matches!(error(json!({ "cpus": 2 })), AssignError::NoVm));
    assert!(matches!(error(json!({ "keep_last": "all" })), AssignError::Value(_)));
}

#[test]
fn restarts_and_fixed_settings_are_named() {
    let old = service(VM).resolve();
    let new = |given| with(service(VM), &given).resolve();
    let resized = new(json!({ "outbound": true, "cpu": "max", "memory": "1025MiB", "cold_boot": true }));
    assert_eq!(resized.restart_reasons(&old), ["memory", "CPU model", "outbound access"]);
    assert!(names_hardware(&json!({ "cpus": 2 })));
    assert!(!names_hardware(&json!({ "cpus": null, "outbound": true })));
    assert_eq!(new(json!({ "disk": "renamed" })).change_obstacle(&old), None);
    for (given, what) in [
        (json!({ "name": "t" }), "name"),
        (json!({ "firmware": "uefi" }), "firmware"),
        (json!({ "kernel": "k" }), "boot files"),
        (json!({ "iso": "i" }), "boot files"),
    ] {
        assert_eq!(new(given).change_obstacle(&old), Some(format!("its {what} cannot be changed")));
    }
}

#[test]
fn an_agreed_setting_is_reproduced_by_a_flag_or_by_a_line() {
    let given =
        json!({ "durability": "sync", "outbound": true, "site_durability": true, "election": "newest" });
    let changed = with(service(VM), &given);
    assert_eq!(
        add_arguments(&changed).join(" "),
        "--first-server a --type 1 --durability sync --tolerance 1 --interval 1s --memory 1GiB --cpus 1 --disk d \
         --accel auto --outbound"
    );
    assert_eq!(
        lines_without_flag(&changed),
        ["defaults = \"0.4\"", "site-durability = true", "election = \"newest\""]
    );
    assert!(lines_without_flag(&with(service(COMMAND), &json!({ "defaults": "0.5" }))).is_empty());
}
