//! Logic: names the keys of a service that cannot work in the guest, or that behave differently there.

use serde_json::Value;

use super::{Cure, GUEST_PATHS, Network, Object, Translator, get, list, unescaped};

/// The keys that the guest's Compose applies, or that the translation handles. Its parser is newer than the rest of
/// it, so that it accepts keys without applying them.
const APPLIED: &str = "annotations attach blkio_config build cap_add cap_drop cgroup cgroup_parent command configs \
    container_name cpu_period cpu_quota cpu_shares cpus cpuset depends_on deploy develop device_cgroup_rules devices \
    dns dns_opt dns_search domainname entrypoint env_file environment expose extra_hosts gpus group_add healthcheck \
    hostname image init ipc isolation label_file labels links logging mac_address mem_limit mem_reservation \
    mem_swappiness memswap_limit network_mode networks oom_kill_disable oom_score_adj pid pids_limit platform ports \
    privileged profiles pull_policy read_only restart runtime scale secrets security_opt shm_size stdin_open \
    stop_grace_period stop_signal sysctls tmpfs tty ulimits user userns_mode uts volumes volumes_from working_dir";

/// The logging drivers that Docker has built in, without journald.
const LOG_DRIVERS: &str = "awslogs fluentd gcplogs gelf json-file local none splunk syslog";

fn has_text(entries: &Value, is_wanted: impl Fn(&str) -> bool) -> bool {
    list(entries).iter().filter_map(Value::as_str).any(is_wanted)
}

/// Whether an image is that of MongoDB 5 or later.
fn needs_avx(image: &str) -> bool {
    let last = image.split('@').next().and_then(|name| name.rsplit('/').next()).unwrap_or_default();
    let (name, tag) = last.split_once(':').unwrap_or((last, "latest"));
    matches!(name, "mongo" | "mongodb" | "mongodb-community-server") && !tag.starts_with(['2', '3', '4'])
}

impl Translator<'_> {
    pub(super) fn name_obstacles(&mut self, service: &Object) {
        if !get(service, "image").is_string() && !service.contains_key("build") {
            self.refuse("it has no image; add `image` or `build`");
        }
        for device in list(get(service, "devices")) {
            let source = unescaped(device.get("source").unwrap_or(device));
            if !GUEST_PATHS.contains(&source.split(':').next().unwrap_or_default()) {
                self.refuse(&format!(
                    "the device {source} cannot move between machines; set `devices: !reset []`"
                ));
            }
        }
        if !list(&get(service, "deploy")["resources"]["reservations"]["devices"]).is_empty() {
            self.refuse(
                "a GPU or another reserved device cannot move between machines; set `deploy: !reset null`",
            );
        }
        if service.contains_key("gpus") {
            self.refuse("a GPU cannot move between machines; set `gpus: !reset []`");
        }
        if let Some(runtime) = get(service, "runtime").as_str().filter(|it| *it != "runc") {
            self.refuse(&format!(
                "the runtime {runtime} is not available; set `runtime: runc`, with an image that needs no other"
            ));
        }
        let is_native =
            |platform: &str| platform.contains("amd64") || platform.contains("x86_64") || platform == "linux";
        if let Some(platform) = get(service, "platform").as_str().filter(|it| !is_native(it)) {
            self.refuse(&format!(
                "the platform is {platform}; set `platform: linux/amd64`, with an image for that"
            ));
        }
        if let Some(driver) = get(service, "logging")["driver"].as_str()
            && !LOG_DRIVERS.split(' ').any(|known| known == driver)
        {
            self.refuse(&format!("the logging driver {driver} is not available; set `logging: !reset null`"));
        }
    }

    /// Warns of the containers that a service names, and that the project lacks.
    pub(super) fn name_strangers(&mut self, service: &Object) {
        let modes = ["network_mode", "pid", "ipc"].map(|key| (key, get(service, key)));
        let lenders = list(get(service, "volumes_from")).iter().map(|lender| ("volumes_from", lender));
        for (key, value) in modes.into_iter().chain(lenders) {
            let text = unescaped(value);
            let Some(name) = text.strip_prefix("container:").and_then(|rest| rest.split(':').next()) else {
                continue;
            };
            let mut services = self.original["services"].as_object().into_iter().flat_map(Object::values);
            if !services.any(|other| other["container_name"] == name) && !self.lent.containers.contains(name)
            {
                self.result.strangers.insert(("containers", name.to_owned()));
                self.warn(&format!(
                    "`{key}` names the container {name} of another project, which the guest lacks; add that one first"
                ));
            }
        }
    }

    pub(super) fn name_differences(&mut self, service: &Object) {
        for key in service.keys() {
            if matches!(key.as_str(), "post_start" | "pre_stop") {
                self.warn(&format!("`{key}` is not run; put its commands into the container's `entrypoint`"));
            } else if !key.starts_with("x-") && !APPLIED.split(' ').any(|known| known == key) {
                self.warn(&format!("`{key}` is not supported in the guest"));
            }
        }
        for (name, network) in get(service, "networks").as_object().into_iter().flatten() {
            for key in ["driver_opts", "gw_priority"].into_iter().filter(|key| !network[key].is_null()) {
                self.warn(&format!("`networks.{name}.{key}` is ignored"));
            }
        }
        for volume in list(get(service, "volumes")) {
            if !volume["bind"]["recursive"].is_null() {
                self.warn("`bind.recursive` is ignored");
            }
            if unescaped(&volume["source"]).ends_with("/docker.sock") {
                self.warn_unless(
                    Cure::OwnForward,
                    "it gets the guest's Docker, and the ports of containers that it starts need --forward",
                );
            }
        }
        if get(service, "network_mode") == "host" && self.network == Network::Gateway {
            self.warn_unless(
                Cure::OwnForward,
                "it uses the guest's network, so it needs --network lan, or --forward for each port",
            );
        }
        for key in ["pid", "ipc", "uts"].into_iter().filter(|key| get(service, key) == "host") {
            self.warn(&format!("`{key}: host` means the guest, and not this machine"));
        }
        if get(service, "privileged") == true {
            self.warn("`privileged` gives it the guest's devices, and none of this machine");
        }
        if has_text(get(service, "extra_hosts"), |host| host.ends_with("host-gateway")) {
            self.warn("`host-gateway` means the guest, and not this machine");
        }
        if has_text(get(service, "security_opt"), |it| {
            it.starts_with("apparmor") && !it.ends_with("unconfined")
        }) {
            self.warn("its AppArmor profile is ignored");
        }
        if has_text(get(service, "security_opt"), |it| {
            it.starts_with("seccomp") && !it.ends_with("unconfined")
        }) {
            self.warn("the guest lacks its seccomp profile");
        }
        if needs_avx(&unescaped(get(service, "image"))) {
            self.warn_unless(
                Cure::Avx,
                "MongoDB 5 and later need AVX, which the default CPU model lacks; --cpu chooses another",
            );
        }
    }
}
