//! Logic: says how a project differs from the version that the guest runs. It names settings, and never their values.

use std::collections::BTreeSet;

use serde_json::Value;

use super::originals::{self, Originals};
use super::project::Project;
use super::resident::{Resident, SECRET_PREFIX};
use super::revision::INPUTS_LABEL;
use super::supply::Images;

/// The keys of a service whose entries have names of their own.
const TABLES: [&str; 3] = ["environment", "labels", "networks"];

/// Lists the keys whose values differ between two objects.
fn changed_keys<'a>(old: &'a Value, new: &'a Value) -> BTreeSet<&'a str> {
    let keys = [old, new].into_iter().filter_map(Value::as_object).flat_map(serde_json::Map::keys);
    keys.filter(|key| old.get(key) != new.get(key)).map(String::as_str).collect()
}

fn changed_settings(old: &Value, new: &Value) -> Vec<String> {
    let mut settings = Vec::new();
    for key in changed_keys(old, new).into_iter().filter(|key| *key != "image") {
        if TABLES.contains(&key) {
            let names = changed_keys(&old[key], &new[key]).into_iter().filter(|name| *name != INPUTS_LABEL);
            settings.extend(names.map(|name| format!("{key}.{name}")));
        } else {
            settings.push(key.to_owned());
        }
    }
    settings
}

/// Compares two Compose files for the guest, except for their images.
fn of_settings(old: &Value, new: &Value) -> Vec<String> {
    let mut changes = Vec::new();
    for kind in ["service", "network", "volume", "secret", "config"] {
        let section = format!("{kind}s");
        for name in changed_keys(&old[&section], &new[&section]) {
            match (old[&section].get(name), new[&section].get(name)) {
                (None, _) => changes.push(format!("the {kind} {name} is added")),
                (_, None) if kind == "volume" => changes.push(format!("the volume {name} is no longer used")),
                (_, None) => changes.push(format!("the {kind} {name} is removed")),
                (Some(old), Some(new)) => {
                    let settings = changed_settings(old, new);
                    if !settings.is_empty() {
                        changes.push(format!("the {kind} {name} changes {}", settings.join(", ")));
                    }
                }
            }
        }
    }
    changes
}

/// Lists the differences. `images` has those of the project's images that are known by now.
pub(crate) fn between(earlier: &Resident, project: &Project, images: &Images) -> Vec<String> {
    let translation = &project.translation;
    let mut changes = Vec::new();
    for (service, needs) in &translation.services {
        let Some(old_id) = earlier.image_id(service) else { continue };
        let old = earlier.image_of(service).unwrap_or_else(|| "its present image".to_owned());
        match images.get(&needs.image) {
            None => changes.push(format!("{service} may get another image than {old}")),
            Some(image) if image.id == old_id => {}
            Some(image) => {
                changes.push(format!(
                    "{service} gets {} in place of {old}",
                    image.origin.describe(&needs.image)
                ));
            }
        }
    }
    changes.extend(of_settings(
        &Value::Object(earlier.model.clone()),
        &Value::Object(translation.model.clone()),
    ));
    let mut secrets = earlier.files.clone();
    secrets.retain(|name, _| name.starts_with(SECRET_PREFIX));
    if secrets != translation.secrets {
        changes.push("a secret or config from a variable changes".to_owned());
    }
    if earlier.record.is_barrier_off != project.record.is_barrier_off {
        changes.push(format!("--reply-barrier becomes {}", !project.record.is_barrier_off));
    }
    let old =
        earlier.files.get(originals::FILE).and_then(|text| serde_json::from_str::<Originals>(text).ok());
    let mut files = old.as_ref().map(|old| project.originals.differences(old)).unwrap_or_default();
    files.extend(project.packed.values().filter(|packed| !packed.is_unchanged).map(|it| it.source.as_path()));
    changes.extend(files.iter().map(|path| format!("{} differs", path.display())));
    changes
}

/// Names the containers whose faults no update can see.
pub(crate) fn unchecked(project: &Project, images: &Images) -> Vec<String> {
    let mut warnings = Vec::new();
    for (name, needs) in &project.translation.services {
        let service = &project.translation.model["services"][name];
        let check = &service["healthcheck"];
        let has_check = check["test"].is_array() && check["disable"] != true && check["test"][0] != "NONE";
        if has_check || !needs.tcp_ports.is_empty() || service["expose"].is_array() {
            continue;
        }
        match images.get(&needs.image) {
            Some(image) if image.origin.is_checked => {}
            Some(_) => {
                warnings.push(format!("nothing checks {name}, except that it runs; give it a `healthcheck`"))
            }
            None => {
                warnings.push(format!("nothing checks {name}, unless its image has a health check or a port"))
            }
        }
    }
    warnings
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn settings_are_named_without_their_values() {
        let old = json!({
            "services": {
                "a": { "image": "1", "labels": { INPUTS_LABEL: "1" } },
                "b": { "environment": { "KEY": "Sekr3t", "TZ": "UTC" }, "command": ["Sekr3t"] },
                "c": {},
            },
            "volumes": { "nas": { "driver_opts": { "o": "password=Sekr3t" } } },
        });
        let new = json!({
            "services": { "a": { "image": "2" }, "b": { "environment": { "KEY": "Sekr3t2", "TZ": "UTC" } }, "d": {} },
            "volumes": { "nas": { "driver_opts": { "o": "password=Sekr3t2" } } },
        });
        let expected = [
            "the service b changes command, environment.KEY",
            "the service c is removed",
            "the service d is added",
            "the volume nas changes driver_opts",
        ];
        assert_eq!(of_settings(&old, &new), expected);
    }
}
