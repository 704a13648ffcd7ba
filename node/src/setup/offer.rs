//! The service definitions that a joining node is offered, and their adaptation to that node.

use std::path::Path;

use sustain_proto::join::Offered;
use sustain_proto::limits;

use crate::config::{
    NodeConfig, Section, ServiceConfig, ServiceOptions, ServiceSettings, VmOptions, extension,
};

/// The offer for a service. It includes neither the secret nor its path.
pub(crate) fn offered(service: &ServiceConfig) -> Offered {
    let offer = ServiceConfig { secret_file: None, ..service.clone() };
    Offered {
        name: service.name.clone(),
        has_own_secret: service.secret_file.is_some(),
        definition: toml::to_string(&offer).ok(),
    }
}

/// The essential options are keys of the offer. A release that lacks one of them cannot parse the offer, and so does
/// not adopt the service. The other newer keys are in its extension, which such a release ignores.
impl From<&ServiceSettings> for Offered {
    fn from(service: &ServiceSettings) -> Self {
        let offer = offered(service);
        let definition = offer.definition.and_then(|text| {
            // Each key takes one line, so that it can precede the service's tables.
            let keys = toml_edit::ser::to_string(&service.essential_options()).ok()?;
            Some(extension_of(service)? + &keys + &text)
        });
        Self { definition, ..offer }
    }
}

/// Formats the extension of a service's offer. It is empty if the service has no keys for it.
fn extension_of(service: &ServiceSettings) -> Option<String> {
    let mut text = toml::to_string(&service.other_options()).ok()?;
    if service.hardware != VmOptions::default() {
        text.push_str("[vm]\n");
        text.push_str(&toml::to_string(&service.hardware).ok()?);
    }
    Some(extension::wrap(&text))
}

fn parse(definition: &str) -> Option<ServiceSettings> {
    let mut options: toml::Table = extension::unwrap(definition).parse().ok()?;
    let hardware = match options.remove("vm") {
        Some(vm) => vm.try_into().ok()?,
        None => VmOptions::default(),
    };
    let mut table: toml::Table = definition.parse().ok()?;
    options.extend(Section::Options.keys().iter().filter_map(|key| table.remove_entry(key)));
    let config: ServiceConfig = table.try_into().ok()?;
    Some(ServiceSettings { options: options.try_into().ok()?, hardware, ..config.into() })
}

/// All settings of an offered service, with its ports at the address of the node `own`. [`adopt`] checks the offer.
#[must_use]
pub fn offered_settings(offered: &Offered, own: &NodeConfig) -> Option<ServiceSettings> {
    let mut service = parse(offered.definition.as_deref()?)?;
    service.options = service.effective_options();
    for forward in &mut service.config.forwards {
        forward.listen.set_ip(own.address.ip());
    }
    for forward in &mut service.options.udp_forwards {
        forward.listen.set_ip(own.address.ip());
    }
    Some(service)
}

/// An offered service, as checked by the node that has joined.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Adoptable {
    /// Its configuration for this node, with the ports at the node's own address.
    pub service: Option<ServiceConfig>,
    /// The reasons why it cannot run here unchanged.
    pub problems: Vec<String>,
}

impl Adoptable {
    /// The options with which the node `own` must configure an offered service.
    #[must_use]
    pub fn options(offered: &Offered, own: &NodeConfig) -> ServiceOptions {
        offered_settings(offered, own).map(|service| service.options).unwrap_or_default()
    }
}

/// Adapts an offered service to the node `own`.
#[must_use]
pub fn adopt(offered: &Offered, own: &NodeConfig) -> Adoptable {
    let none = |problem: &str| Adoptable { service: None, problems: vec![problem.to_owned()] };
    let Some(text) = &offered.definition else {
        return none("its definition was not sent");
    };
    if text.len() > limits::DEFINITION_BYTES_MAX {
        return none("its definition is too long");
    }
    let Some(ServiceSettings { config: service, .. }) = offered_settings(offered, own) else {
        return none("this version cannot parse its definition");
    };
    if service.name != offered.name || service.secret_file.is_some() {
        return none("its definition does not match the offer");
    }
    let mut problems = Vec::new();
    if offered.has_own_secret {
        problems.push("it has its own secret, which must be copied here manually".to_owned());
    }
    // The disk image, seed and ISO are not checked: only the first primary reads them, when it boots the service.
    let vm = service.vm.iter().flat_map(|vm| [&vm.kernel, &vm.initramfs]).flatten();
    problems.extend(vm.filter_map(|path| missing(path, Path::is_file, "file")));
    let directories = service.command.iter().map(|command| &command.folder);
    problems.extend(directories.filter_map(|path| missing(path, Path::is_dir, "directory")));
    Adoptable { service: Some(service), problems }
}

/// Reports a required path that is missing. A relative path counts as missing, since it would mean another place
/// here.
fn missing(path: &Path, exists: fn(&Path) -> bool, what: &str) -> Option<String> {
    if path.is_absolute() && exists(path) {
        return None;
    }
    Some(format!("there is no {what} {} on this machine", path.display()))
}

#[cfg(test)]
mod tests {
    use sustain_proto::{NodeId, ServiceName};

    use super::*;
    use crate::config::{CommandConfig, DriverKind, Election, ForwardConfig, ServiceType};

    fn service(directory: std::path::PathBuf) -> ServiceConfig {
        let listen = "192.0.2.1:2525".parse().unwrap();
        ServiceConfig {
            name: ServiceName::new("mail").unwrap(),
            first_server: "north".to_owned(),
            kind: ServiceType::Mergeable,
            secret_file: None,
            interval: ServiceConfig::default_interval(),
            tolerance: 2,
            rebase_after: 7,
            rebase_delta_percent: 100,
            rebase_dead_percent: 100,
            keep_last: 3,
            keep_hourly: 0,
            keep_daily: 0,
            hold: ServiceConfig::default_hold(),
            drill_every: None,
            hook: Vec::new(),
            election: Election::default(),
            lost_after: ServiceConfig::default_lost_after(),
            driver: DriverKind::Command,
            forwards: vec![ForwardConfig { listen, guest_port: std::num::NonZeroU16::MAX, refusal: None }],
            vm: None,
            merge: None,
            probe: None,
            command: Some(CommandConfig {
                folder: directory,
                snapshot_timeout: CommandConfig::default_snapshot_timeout(),
                start_timeout: CommandConfig::default_start_timeout(),
            }),
        }
    }

    fn own() -> NodeConfig {
        NodeConfig {
            name: "attic".to_owned(),
            id: NodeId::from_bytes([1; 32]),
            address: "198.51.100.7:7411".parse().unwrap(),
            priority: 1,
            domain: String::new(),
        }
    }

    #[test]
    fn a_service_is_adopted_unchanged_except_for_its_address() {
        let directory = tempfile::tempdir().unwrap();
        let service = service(directory.path().to_owned());
        let adopted = adopt(&offered(&service), &own());
        assert_eq!(adopted.problems, Vec::<String>::new());
        let mut expected = service;
        expected.forwards[0].listen = "198.51.100.7:2525".parse().unwrap();
        assert_eq!(adopted.service, Some(expected));
    }

    #[test]
    fn shared_options_are_offered_unless_they_have_their_default() {
        let mut service = ServiceSettings::from(service("/".into()));
        service.options = toml::from_str("max-connections = 10000").unwrap();
        assert_eq!(Offered::from(&service), offered(&service));
        let keys = "durability = 'sync'\nclient-addresses = 'real'\nmax-connections = 7\nproxy-protocol = [25]\n\
                    udp-forwards = [{ listen = '192.0.2.1:5353', guest-port = 53 }]";
        service.options = toml::from_str(keys).unwrap();
        let offer = Offered::from(&service);
        let expected = toml::from_str(&keys.replace("192.0.2.1", "198.51.100.7")).unwrap();
        assert_eq!(Adoptable::options(&offer, &own()), expected);
        assert_eq!(adopt(&offer, &own()), adopt(&offered(&service), &own()));
    }

    #[test]
    fn earlier_releases_read_the_same_keys_with_and_without_the_extension() {
        let mut service = ServiceSettings::from(service("/".into()));
        service.options = toml::from_str("minority-takeover = false\nidle-interval = '30s'").unwrap();
        service.hardware.iso = Some("/a\nname = 'b'\r\n\u{7f}.iso".into());
        let offer = Offered::from(&service);
        // Release cffee6f2 parses a definition like this, and so refuses every newer key.
        let released: ServiceConfig = toml::from_str(offer.definition.as_ref().unwrap()).unwrap();
        assert_eq!(released, service.config);
        assert_eq!(Adoptable::options(&offer, &own()), service.options);
        assert_eq!(offered_settings(&offer, &own()).unwrap().hardware, service.hardware);
    }

    #[test]
    fn missing_files_are_named_and_no_secret_is_sent() {
        let mut service = service("/nowhere/programs".into());
        service.secret_file = Some("/etc/mail.secret".into());
        let offer = offered(&service);
        assert!(offer.has_own_secret && !offer.definition.as_ref().unwrap().contains("secret"));
        let problems = adopt(&offer, &own()).problems;
        assert_eq!(problems.len(), 2, "{problems:?}");
        assert!(problems[1].contains("no directory /nowhere/programs"), "{problems:?}");
        service.command.as_mut().unwrap().folder = "programs".into();
        assert_eq!(adopt(&offered(&service), &own()).problems.len(), 2, "a relative path counts as missing");
    }

    #[test]
    fn invalid_definitions_are_refused() {
        let good = offered(&service("/".into()));
        let with = |definition: &str| Offered { definition: Some(definition.to_owned()), ..good.clone() };
        let text = good.definition.clone().unwrap();
        for invalid in [
            with(""),
            with("name = 5"),
            with(&text.replace("mail", "post")),
            with(&format!("secret-file = \"/etc/shadow\"\n{text}")),
            with(&format!("unknown = 1\n{text}")),
            with(&format!("#+ unknown = 1\n{text}")),
            with(&format!("#+ [vm]\n#+ unknown = 1\n{text}")),
            with(&format!("#+ =\n{text}")),
            with(&format!("{text}{}", "# more\n".repeat(1_000))),
            Offered { definition: None, ..good.clone() },
        ] {
            let adopted = adopt(&invalid, &own());
            assert!(adopted.service.is_none() && adopted.problems.len() == 1, "{invalid:?}");
        }
    }

    #[test]
    fn the_extension_is_frozen() {
        let mut service = ServiceSettings::from(service("/".into()));
        service.options = toml::from_str("minority-takeover = false\nidle-interval = '30s'").unwrap();
        service.hardware = toml::from_str("firmware = 'uefi'\nauto-reboot = true").unwrap();
        let current = extension_of(&service).unwrap().into_bytes();
        let bytes = crate::frozen::assert_bytes("offer-extension", &[current]).remove(0);
        let text = String::from_utf8(bytes).unwrap() + &offered(&service).definition.unwrap();
        let read = parse(&text).unwrap();
        assert_eq!(read.options, service.options);
        assert_eq!(read.hardware, service.hardware);
    }
}
