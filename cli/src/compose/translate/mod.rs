//! Logic: adapts the output of `compose config` to the guest, and names what cannot work there.
//!
//! That output is itself a Compose file, in which `$$` stands for `$`. Unknown keys pass through.

pub(super) mod build;
mod checks;
pub(super) mod demands;
pub(super) mod shares;
#[cfg(test)]
pub(super) mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::num::NonZeroU16;
use std::path::{Component, Path, PathBuf};

use serde_json::{Map, Value};

use self::build::Build;
use self::demands::Demands;
use self::shares::Share;
use super::neighbours::Lent;
use super::ports::{Network, Published};
use super::resident::SECRET_PREFIX;

/// The guest's directories for paths inside the first project's directory, inside those of further ones, and elsewhere.
pub(super) const PROJECT_FILES: &str = "/data/files/project";
pub(super) const FURTHER_FILES: &str = "/data/files/projects";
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

/// The directory in which desktops mount external disks.
const MEDIA_PATH: &str = "/run/media";

/// The system bus. Applications mount it for Bluetooth and the like, and run without it.
const BUS_PATHS: [&str; 2] = ["/run/dbus", "/var/run/dbus"];

pub(super) type Object = Map<String, Value>;

/// A file or directory of this machine that a container uses.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Mount {
    pub(super) source: PathBuf,
    /// Whether the source must exist. Otherwise Docker creates an empty directory.
    pub(super) is_required: bool,
}

/// A service's `pull_policy`. Of two services with the same image, the one with the earlier variant decides.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum PullPolicy {
    Build,
    Always,
    #[default]
    Unset,
    Missing,
    Never,
}

impl PullPolicy {
    fn of(service: &Object) -> Self {
        match get(service, "pull_policy").as_str() {
            _ if !service.contains_key("image") => Self::Build,
            Some("build") => Self::Build,
            Some("always") => Self::Always,
            Some("missing" | "if_not_present") => Self::Missing,
            Some("never") => Self::Never,
            _ => Self::Unset,
        }
    }
}

/// What one service of the Compose file needs.
#[derive(Debug, Default)]
pub(super) struct Needs {
    pub(super) image: String,
    pub(super) pull_policy: PullPolicy,
    pub(super) build: Option<Build>,
    /// The container's paths of all its mounts, and of those that are volumes without a name.
    pub(super) targets: Vec<PathBuf>,
    pub(super) anonymous_volumes: Vec<String>,
    /// The guest's paths of its mounts, secrets and configs.
    pub(super) paths: Vec<PathBuf>,
    /// The text of its secrets and configs that are no files.
    pub(super) contents: Vec<String>,
    pub(super) tcp_ports: BTreeSet<NonZeroU16>,
}

/// The option that makes a warning unnecessary.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Cure {
    /// A forward to a port that no container publishes.
    OwnForward,
    /// A forward for this port that listens on another address.
    OtherAddress(Published),
    /// A CPU model with AVX.
    Avx,
    /// Data for the volume with this key.
    Import(String),
    /// Another project on the network with this name.
    Neighbour(String),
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
    /// The guest's name of each volume that Docker stores itself, by its key in the file.
    pub(super) volumes: BTreeMap<String, String>,
    /// The volumes on file servers, by their keys in the file.
    pub(super) shares: BTreeMap<String, Share>,
    /// The section and the name of each network, volume and container that it expects of another project in vain.
    pub(super) strangers: BTreeSet<(&'static str, String)>,
    pub(super) demands: Demands,
    pub(super) ports: Vec<Published>,
    pub(super) warnings: Vec<String>,
    /// Further warnings, each of which applies only without its cure.
    pub(super) curable: Vec<(Cure, String)>,
    pub(super) obstacles: Vec<String>,
}

/// Lists the variables that secrets and configs name. Compose leaves their values out of its output.
pub(super) fn secret_variables(model: &Object) -> Vec<&str> {
    let sections = ["secrets", "configs"].into_iter().filter_map(|key| model.get(key)?.as_object());
    sections.flat_map(Map::values).filter_map(|entry| entry["environment"].as_str()).collect()
}

/// Where a project is, and what awaits it in the guest.
#[derive(Clone, Copy)]
pub(super) struct Surroundings<'a> {
    pub(super) directory: &'a Path,
    /// The guest's directory for the paths inside that one.
    pub(super) files: &'a Path,
    /// The values of [`secret_variables`].
    pub(super) variables: &'a Value,
    pub(super) network: Network,
    /// Replaces the places that mounts would have in the guest.
    pub(super) aliases: &'a BTreeMap<PathBuf, PathBuf>,
    pub(super) lent: &'a Lent,
}

/// Translates the model of a project.
pub(super) fn translate(mut model: Object, surroundings: Surroundings<'_>) -> Translation {
    let Surroundings { directory, files, variables, network, aliases, lent } = surroundings;
    let mut translator = Translator {
        directory,
        files,
        original: Value::Object(model.clone()),
        variables,
        network,
        aliases,
        lent,
        place: String::new(),
        ports: BTreeMap::new(),
        result: Translation::default(),
    };
    // A secret that only a build uses stays on this machine.
    if let Some(Value::Object(secrets)) = model.get_mut("secrets") {
        let services = translator.original["services"].as_object().into_iter().flat_map(Map::values);
        let used: Vec<&Value> = services.flat_map(|service| list(&service["secrets"])).collect();
        secrets.retain(|name, _| used.iter().any(|secret| secret["source"] == *name));
    }
    for (name, volume) in entries(&mut model, "volumes") {
        translator.place = format!("volumes.{name}");
        if !translator.borrow("volumes", volume) {
            translator.volume(name, volume);
        }
    }
    for kind in ["secrets", "configs"] {
        for (name, secret) in entries(&mut model, kind) {
            translator.place = format!("{kind}.{name}");
            translator.secret(secret);
        }
    }
    let definitions = Value::Object(model.clone());
    let mut public_networks = BTreeSet::new();
    for (name, service) in entries(&mut model, "services") {
        translator.place = format!("services.{name}");
        let needs = translator.service(name, service, &definitions);
        if network == Network::Lan {
            translator.confine_loopback_ports(service);
        }
        translator.result.services.insert(name.clone(), needs);
        if !list(get(service, "ports")).is_empty() {
            public_networks
                .extend(get(service, "networks").as_object().into_iter().flat_map(Map::keys).cloned());
        }
    }
    for (name, network) in entries(&mut model, "networks") {
        translator.place = format!("networks.{name}");
        if translator.borrow("networks", network) {
            continue;
        }
        translator.network(network);
        // Without IPv6 in the container, an IPv6 client could not keep its address.
        if public_networks.contains(name) {
            network.entry("enable_ipv6").or_insert(true.into());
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

/// Returns the name of a service's image. Compose derives it from the project's name if the service only builds one.
fn image_of(model: &Value, service: &str) -> String {
    match model["services"][service].get("image") {
        Some(image) => unescaped(image),
        None => format!("{}-{service}", unescaped(&model["name"])).to_ascii_lowercase(),
    }
}

pub(super) fn unescaped(value: &Value) -> String {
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

/// Whether a copy of the path would be meaningless.
fn is_live(path: &Path) -> bool {
    let touches = |live: &&str| path.starts_with(live) || Path::new(live).starts_with(path);
    !path.starts_with(MEDIA_PATH) && LIVE_PATHS.iter().any(touches)
}

struct Translator<'a> {
    directory: &'a Path,
    files: &'a Path,
    /// The model with the paths of this machine.
    original: Value,
    variables: &'a Value,
    network: Network,
    aliases: &'a BTreeMap<PathBuf, PathBuf>,
    lent: &'a Lent,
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

    fn warn_unless(&mut self, cure: Cure, what: &str) {
        self.result.curable.push((cure, format!("{}: {what}", self.place)));
    }

    fn check_driver(&mut self, resource: &Object, usual: &str) {
        if let Some(driver) = get(resource, "driver").as_str().filter(|driver| *driver != usual) {
            let lan = if driver.ends_with("vlan") { ", and use --network lan" } else { "" };
            self.refuse(&format!(
                "the driver {driver} is not available; remove `driver` and its options{lan}"
            ));
        }
    }

    /// Makes a network or a volume external if another project has created it, and returns whether that is so.
    fn borrow(&mut self, section: &'static str, resource: &mut Object) -> bool {
        let name = unescaped(get(resource, "name"));
        let is_external = get(resource, "external") == true;
        let Some(in_guest) = self.lent.find(section, &name, is_external) else {
            self.result.strangers.extend(is_external.then_some((section, name)));
            return false;
        };
        *resource = Object::from_iter([
            ("external".to_owned(), true.into()),
            ("name".to_owned(), escaped(&in_guest)),
        ]);
        true
    }

    fn network(&mut self, network: &mut Object) {
        self.check_driver(network, "bridge");
        if network.remove("external").is_some_and(|external| external == true) {
            if let Some(name @ ("bridge" | "host" | "none")) = get(network, "name").as_str() {
                self.refuse(&format!("it is Docker's own; give its services `network_mode: {name}` instead"));
            }
            let what = "this external network is created in the guest, where no other project is on it; \
                        `service update NAME --add` puts a project beside the others";
            self.warn_unless(Cure::Neighbour(unescaped(get(network, "name"))), what);
        }
        if get(network, "enable_ipv4") == false {
            self.warn("`enable_ipv4` is ignored");
        }
    }

    fn volume(&mut self, key: &str, volume: &mut Object) {
        self.check_driver(volume, "local");
        if volume.remove("external").is_some_and(|external| external == true) {
            let name = unescaped(get(volume, "name"));
            let what =
                format!("no other project has the external volume {name}, so the guest creates it empty");
            self.warn_unless(Cure::Import(key.to_owned()), &what);
        }
        let has_source =
            |options: &&mut Value| options["device"].is_string() || shares::protocol(options).is_some();
        let Some(options) = volume.get_mut("driver_opts").filter(has_source) else {
            self.result.volumes.insert(key.to_owned(), unescaped(get(volume, "name")));
            return;
        };
        if unescaped(&options["o"]).split(',').any(|option| matches!(option, "bind" | "rbind")) {
            self.mount(&mut options["device"], true);
            // Compose does not change a volume that exists, so each device needs a name of its own.
            let id = super::short_id(blake3::hash(options.to_string().as_bytes()));
            volume.insert("name".to_owned(), format!("{key}-{id}").into());
        } else if self.share(key, options) {
            // The name appears in messages, so it has little of a hash that covers a password.
            let id = blake3::hash(options.to_string().as_bytes()).to_hex();
            volume.insert("name".to_owned(), format!("{key}-{}", &id[..8]).into());
        } else if options["type"] != "tmpfs" {
            self.refuse(
                "its device lies outside the guest; set `driver_opts: !reset {}`, and use --import-volume",
            );
        }
    }

    fn secret(&mut self, secret: &mut Object) {
        self.check_driver(secret, "");
        if get(secret, "external") == true {
            self.refuse("it is external, which needs Docker's swarm mode; give it a `file` instead");
        }
        if let Some(file) = secret.get_mut("file") {
            self.mount(file, true);
        }
        if let Some(Value::String(variable)) = secret.get_mut("environment") {
            let value = &self.variables[variable.as_str()];
            if value.is_null() {
                self.refuse(&format!("the variable {variable} is not set"));
            }
            *variable = format!("{SECRET_PREFIX}{}", self.result.secrets.len());
            self.result.secrets.insert(variable.clone(), unescaped(value));
        }
    }

    fn service(&mut self, name: &str, service: &mut Object, definitions: &Value) -> Needs {
        self.name_obstacles(service);
        self.name_differences(service);
        self.name_strangers(service);
        self.result.demands.add(service);
        let mut needs = Needs {
            image: image_of(&self.original, name),
            pull_policy: PullPolicy::of(service),
            build: self.build(get(service, "build")),
            ..Needs::default()
        };
        // The profiles have been applied, and the host supplies the image.
        for key in ["profiles", "build", "develop", "platform"] {
            service.remove(key);
        }
        service.insert("pull_policy".to_owned(), "never".into());
        if let Some(Value::Array(volumes)) = service.get_mut("volumes") {
            volumes.retain_mut(|volume| self.attach(name, volume, definitions, &mut needs));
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

    /// Adapts an entry of a service's `volumes`. Returns whether the guest still needs it.
    fn attach(&mut self, service: &str, volume: &mut Value, definitions: &Value, needs: &mut Needs) -> bool {
        let source = unescaped(&volume["source"]);
        let target = unescaped(&volume["target"]);
        needs.targets.push(target.clone().into());
        if volume["type"] == "bind" {
            if BUS_PATHS.iter().any(|bus| Path::new(&source).starts_with(bus)) {
                self.warn(&format!("{source} is left out, so it has neither D-Bus nor Bluetooth"));
                return false;
            }
            let is_required = volume["bind"]["create_host_path"] != true;
            needs.paths.extend(self.mount(&mut volume["source"], is_required));
        } else if volume["type"] == "volume" && source.is_empty() {
            needs.anonymous_volumes.push(target);
        } else if let Some(share) = self.result.shares.get_mut(&source) {
            share.users.insert(service.to_owned());
        } else if let Some(device) = definitions["volumes"][source]["driver_opts"].get("device") {
            needs.paths.push(unescaped(device).into());
        }
        true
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
            Ok(inner) if self.directory.parent().is_some() => cleaned(&self.files.join(inner)),
            _ if is_live(&source) => {
                self.refuse(&format!(
                    "{text} belongs to this machine; list the other mounts under `volumes: !override`"
                ));
                return None;
            }
            _ => PathBuf::from(format!("{HOST_FILES}{}", source.display())),
        };
        let alias = self.aliases.get(&target);
        let target = alias.cloned().unwrap_or(target);
        *path = escaped(&target.to_string_lossy());
        let mount =
            self.result.mounts.entry(target.clone()).or_insert(Mount { source: source.clone(), is_required });
        // The link behind an alias may lead elsewhere by now.
        if alias.is_none() {
            mount.source = source;
        }
        mount.is_required |= is_required;
        Some(target)
    }

    /// Keeps the ports that are published only on loopback addresses off the LAN.
    fn confine_loopback_ports(&self, service: &mut Object) {
        for entry in service.get_mut("ports").and_then(Value::as_array_mut).into_iter().flatten() {
            let port = unescaped(&entry["published"]).parse::<NonZeroU16>();
            let is_udp = unescaped(&entry["protocol"]).eq_ignore_ascii_case("udp");
            let mut same = self.result.ports.iter().filter(|it| Ok(it.port) == port && it.is_udp == is_udp);
            if let Some(entry) = entry.as_object_mut().filter(|_| same.all(|it| it.address.is_loopback())) {
                entry.insert("host_ip".to_owned(), "127.0.0.1".into());
            }
        }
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
        } else if !address.is_loopback() && self.network == Network::Lan {
            self.warn(&format!("port {port} is open at the guest's own address instead of {address}"));
        } else if !address.is_loopback() {
            let cure = Cure::OtherAddress(Published { address, port, is_udp: protocol == "udp" });
            self.warn_unless(
                cure,
                &format!("only a node with the address {address} can listen on port {port}"),
            );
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
