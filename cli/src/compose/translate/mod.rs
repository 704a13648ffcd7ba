//! Logic: adapts the output of `compose config` to the guest, and names what cannot work there.
//!
//! That output is itself a Compose file, in which `$$` stands for `$`. Unknown keys pass through.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::num::NonZeroU16;
use std::path::{Component, Path, PathBuf};

use serde_json::{Map, Value};

use super::ports::Published;

/// The guest's directories for paths inside the project's directory, and for all others.
pub(super) const PROJECT_FILES: &str = "/data/files/project";
pub(super) const HOST_FILES: &str = "/data/files/host";

/// Paths for which the guest's own file serves the same purpose as the host's.
const GUEST_PATHS: [&str; 12] = [
    "/var/run/docker.sock",
    "/run/docker.sock",
    "/lib/modules",
    "/usr/lib/modules",
    "/sys/fs/cgroup",
    "/dev/net/tun",
    "/dev/fuse",
    "/dev/null",
    "/dev/zero",
    "/dev/random",
    "/dev/urandom",
    "/dev/shm",
];

/// Directories of which a copy would be meaningless.
const LIVE_PATHS: [&str; 6] = ["/dev", "/proc", "/sys", "/run", "/var/run", "/var/lib/docker"];

pub(super) type Object = Map<String, Value>;

/// A file or directory of this machine that a container uses.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Mount {
    pub(super) source: PathBuf,
    /// Whether the source must exist. Otherwise Docker creates an empty directory.
    pub(super) is_required: bool,
}

/// What one service of the Compose file needs.
#[derive(Debug, Default)]
pub(super) struct Needs {
    pub(super) image: String,
    /// The guest's paths of its mounts, secrets and configs.
    pub(super) paths: Vec<PathBuf>,
    /// The text of its secrets and configs that are no files.
    pub(super) contents: Vec<String>,
    pub(super) tcp_ports: BTreeSet<NonZeroU16>,
}

#[derive(Debug, Default)]
pub(super) struct Translation {
    /// The Compose file for the guest.
    pub(super) model: Object,
    pub(super) services: BTreeMap<String, Needs>,
    /// The mounts, by their paths in the guest.
    pub(super) mounts: BTreeMap<PathBuf, Mount>,
    /// The variables from which the guest's Compose reads secrets and configs.
    pub(super) secrets: BTreeMap<String, String>,
    pub(super) ports: Vec<Published>,
    pub(super) warnings: Vec<String>,
    pub(super) obstacles: Vec<String>,
}

/// Lists the variables that secrets and configs name. Compose leaves their values out of its output.
pub(super) fn secret_variables(model: &Object) -> Vec<&str> {
    let sections = ["secrets", "configs"].into_iter().filter_map(|key| model.get(key)?.as_object());
    sections.flat_map(Map::values).filter_map(|entry| entry["environment"].as_str()).collect()
}

/// Translates the model of the project in `directory`. `variables` has the values of [`secret_variables`].
pub(super) fn translate(mut model: Object, directory: &Path, variables: &Value) -> Translation {
    let mut translator = Translator {
        directory,
        place: String::new(),
        ports: BTreeMap::new(),
        result: Translation::default(),
    };
    for kind in ["secrets", "configs"] {
        for (name, secret) in entries(&mut model, kind) {
            translator.place = format!("{kind}.{name}");
            translator.secret(secret, variables);
        }
    }
    let definitions = Value::Object(model.clone());
    let mut public_networks = BTreeSet::new();
    for (name, service) in entries(&mut model, "services") {
        translator.place = format!("services.{name}");
        let needs = translator.service(service, &definitions);
        translator.result.services.insert(name.clone(), needs);
        if !list(get(service, "ports")).is_empty() {
            public_networks
                .extend(get(service, "networks").as_object().into_iter().flat_map(Map::keys).cloned());
        }
    }
    for (name, network) in entries(&mut model, "networks") {
        translator.place = format!("networks.{name}");
        translator.check_resource(network, "bridge");
        // Without IPv6 in the container, an IPv6 client could not keep its address.
        if public_networks.contains(name) {
            network.entry("enable_ipv6").or_insert(true.into());
        }
    }
    for (name, volume) in entries(&mut model, "volumes") {
        translator.place = format!("volumes.{name}");
        translator.check_resource(volume, "local");
        let options = get(volume, "driver_opts");
        if options["device"].is_string() && options["type"] != "tmpfs" {
            translator.refuse("its device lies outside the guest; use a plain volume or a bind mount");
        }
    }
    if translator.result.services.is_empty() {
        translator.result.obstacles.push("it has no active service".to_owned());
    }
    Translation { model, ..translator.result }
}

pub(super) fn entries<'a>(
    model: &'a mut Object,
    section: &str,
) -> impl Iterator<Item = (&'a String, &'a mut Object)> + use<'a> {
    let all = model.get_mut(section).and_then(Value::as_object_mut).into_iter().flatten();
    all.filter_map(|(name, entry)| Some((name, entry.as_object_mut()?)))
}

fn get<'a>(object: &'a Object, key: &str) -> &'a Value {
    object.get(key).unwrap_or(&Value::Null)
}

fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

fn unescaped(value: &Value) -> String {
    value.as_str().unwrap_or_default().replace("$$", "$")
}

pub(super) fn escaped(text: &str) -> Value {
    text.replace('$', "$$").into()
}

/// Removes `.` and `..` as Compose does, without regard to links.
pub(super) fn cleaned(path: &Path) -> PathBuf {
    let mut result = PathBuf::from("/");
    for part in path.components() {
        if part == Component::ParentDir {
            result.pop();
        } else if let Component::Normal(name) = part {
            result.push(name);
        }
    }
    result
}

struct Translator<'a> {
    directory: &'a Path,
    /// The key that is being translated, for messages.
    place: String,
    /// The place and the target of each published port, by its number and whether it is for UDP.
    ports: BTreeMap<(NonZeroU16, bool), String>,
    result: Translation,
}

impl Translator<'_> {
    fn refuse(&mut self, why: &str) {
        self.result.obstacles.push(format!("{}: {why}", self.place));
    }

    fn warn(&mut self, what: &str) {
        self.result.warnings.push(format!("{}: {what}", self.place));
    }

    fn check_resource(&mut self, resource: &Object, usual_driver: &str) {
        if get(resource, "external") == true {
            self.refuse("it is external, but the guest has only what this file defines");
        }
        if let Some(driver) = get(resource, "driver").as_str().filter(|driver| *driver != usual_driver) {
            self.refuse(&format!("the driver {driver} is not available"));
        }
    }

    fn secret(&mut self, secret: &mut Object, variables: &Value) {
        self.check_resource(secret, "");
        if let Some(file) = secret.get_mut("file") {
            self.mount(file, true);
        }
        if let Some(Value::String(variable)) = secret.get_mut("environment") {
            let value = &variables[variable.as_str()];
            if value.is_null() {
                self.refuse(&format!("the variable {variable} is not set"));
            }
            *variable = format!("SUSTAIN_SECRET_{}", self.result.secrets.len());
            self.result.secrets.insert(variable.clone(), unescaped(value));
        }
    }

    fn service(&mut self, service: &mut Object, definitions: &Value) -> Needs {
        self.check_service(service);
        let mut needs = Needs { image: unescaped(get(service, "image")), ..Needs::default() };
        // The profiles have been applied, and the host supplies the image.
        for key in ["profiles", "build", "develop", "platform"] {
            service.remove(key);
        }
        service.insert("pull_policy".to_owned(), "never".into());
        for volume in service.get_mut("volumes").and_then(Value::as_array_mut).into_iter().flatten() {
            if volume["type"] == "bind" {
                let is_required = volume["bind"]["create_host_path"] != true;
                needs.paths.extend(self.mount(&mut volume["source"], is_required));
            }
        }
        for kind in ["secrets", "configs"] {
            for used in list(get(service, kind)) {
                let definition = &definitions[kind][unescaped(&used["source"])];
                if definition["file"].is_string() {
                    needs.paths.push(unescaped(&definition["file"]).into());
                }
                needs.contents.push(unescaped(&definition["content"]));
                needs
                    .contents
                    .extend(self.result.secrets.get(&unescaped(&definition["environment"])).cloned());
            }
        }
        if let Some(Value::Array(ports)) = service.get_mut("ports") {
            ports.retain_mut(|port| port.as_object_mut().is_some_and(|port| self.publish(port, &mut needs)));
        }
        needs
    }

    fn check_service(&mut self, service: &Object) {
        if !get(service, "image").is_string() {
            self.refuse("it has no image; build one, name it with `image`, and pass it with --image-archive");
        } else if service.contains_key("build") {
            self.warn("`build` is ignored, and the image is fetched");
        }
        for device in list(get(service, "devices")) {
            let source = unescaped(device.get("source").unwrap_or(device));
            if !GUEST_PATHS.contains(&source.split(':').next().unwrap_or_default()) {
                self.refuse(&format!("the device {source} cannot move between machines"));
            }
        }
        let reserved = list(&get(service, "deploy")["resources"]["reservations"]["devices"]);
        if !reserved.is_empty() || service.contains_key("gpus") {
            self.refuse("a GPU or another reserved device cannot move between machines");
        }
        if let Some(runtime) = get(service, "runtime").as_str().filter(|it| *it != "runc") {
            self.refuse(&format!("the runtime {runtime} is not available"));
        }
        let is_native =
            |platform: &str| platform.contains("amd64") || platform.contains("x86_64") || platform == "linux";
        if let Some(platform) = get(service, "platform").as_str().filter(|it| !is_native(it)) {
            self.refuse(&format!("the platform is {platform}, and the guest is linux/amd64"));
        }
        if get(service, "logging")["driver"] == "journald" {
            self.refuse("the logging driver journald is not available");
        }
        if get(service, "network_mode") == "host" {
            self.warn("it uses the guest's network, so clients reach only the ports of --forward");
        }
    }

    /// Replaces a path of this machine by its place in the guest, and returns that if it is to be uploaded.
    fn mount(&mut self, path: &mut Value, is_required: bool) -> Option<PathBuf> {
        let text = unescaped(path);
        let source = cleaned(&self.directory.join(&text));
        if GUEST_PATHS.iter().any(|own| source == Path::new(own)) {
            return None;
        }
        if text.contains(char::is_control) {
            self.refuse(&format!("the path {text:?} has a control character"));
            return None;
        }
        let target = match source.strip_prefix(self.directory) {
            Ok(inner) if self.directory.parent().is_some() => cleaned(&Path::new(PROJECT_FILES).join(inner)),
            _ if LIVE_PATHS
                .iter()
                .any(|live| source.starts_with(live) || Path::new(live).starts_with(&source)) =>
            {
                self.refuse(&format!("{text} belongs to this machine, and cannot be uploaded"));
                return None;
            }
            _ => PathBuf::from(format!("{HOST_FILES}{}", source.display())),
        };
        *path = escaped(&target.to_string_lossy());
        let mount = self.result.mounts.entry(target.clone()).or_insert(Mount { source, is_required });
        mount.is_required |= is_required;
        Some(target)
    }

    /// Moves a port's address from the guest to the nodes. Returns whether the guest still needs the entry.
    fn publish(&mut self, entry: &mut Object, needs: &mut Needs) -> bool {
        let target = get(entry, "target").to_string();
        let range = unescaped(get(entry, "published"));
        let first = range.split('-').next().unwrap_or_default();
        if matches!(first, "" | "0") {
            self.warn(&format!("port {target} is not forwarded, because it names no host port"));
            return false;
        }
        let protocol = get(entry, "protocol").as_str().unwrap_or("tcp").to_ascii_lowercase();
        let address = entry
            .remove("host_ip")
            .map_or(Ok(Ipv4Addr::UNSPECIFIED.into()), |it| unescaped(&it).parse::<IpAddr>());
        let (Ok(port), Ok(mut address), "tcp" | "udp") =
            (first.parse::<NonZeroU16>(), address, protocol.as_str())
        else {
            self.refuse(&format!("port {range}/{protocol} cannot be forwarded"));
            return false;
        };
        if address.is_unspecified() {
            address = Ipv4Addr::UNSPECIFIED.into();
        } else if !address.is_loopback() {
            self.warn(&format!("only a node with the address {address} can listen on port {port}"));
        }
        let published = Published { address, port, is_udp: protocol == "udp" };
        if !self.result.ports.contains(&published) {
            self.result.ports.push(published);
        }
        if !published.is_udp {
            needs.tcp_ports.insert(port);
        }
        entry.insert("published".to_owned(), first.into());
        let user = format!("port {target} of {}", self.place);
        let Some(earlier) = self.ports.insert((port, published.is_udp), user.clone()) else { return true };
        if earlier != user {
            self.refuse(&format!("port {port}/{protocol} already leads to {earlier}"));
        }
        false
    }
}
