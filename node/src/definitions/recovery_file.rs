//! The recovery file: everything that a store lacks to bring a cluster's services back.
//!
//! It holds the cluster's secret, which unlocks the definitions and keys in any member's store, including later ones.
//! It also holds the services in the exporting node's configuration file, with their own secrets.

use std::fmt;
use std::net::{IpAddr, SocketAddr};

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::{Deserialize, Serialize};
use sustain_proto::ServiceName;
use sustain_proto::address::Address;
use sustain_proto::checked_text::{Flaw, checked_words, format_checked};
use sustain_store::{ClusterKeys, Secrets};
use toml::{Table, Value};

use super::logic::notes::Exported;
use crate::config::{Config, Defaults, NodeConfig, ServiceConfig, ServiceOptions, VmOptions};

pub(super) const TITLE: &str = "sustain recovery file, version 1";

/// The bytes per line of the file, which make 64 characters.
const LINE_BYTES: usize = 48;

/// The contents of a recovery file. `Debug` shows no secret.
#[derive(Clone, PartialEq, Eq)]
pub struct RecoveryFile {
    cluster: String,
    keys: ClusterKeys,
    services: Vec<FileService>,
}

impl fmt::Debug for RecoveryFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "RecoveryFile({})", self.cluster)
    }
}

/// A service from a configuration file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct FileService {
    config: ServiceConfig,
    options: ServiceOptions,
    hardware: VmOptions,
}

/// The TOML document that the file's lines encode. Secrets are in the format of their own files.
#[derive(Serialize, Deserialize)]
struct Body {
    cluster: String,
    secrets: Option<String>,
    own_secrets: Vec<(ServiceName, String)>,
    services: Vec<FileService>,
}

impl RecoveryFile {
    /// The maximum size of a recovery file. A service in a configuration file takes about 2 KiB.
    pub const BYTES_MAX: u64 = 4 << 20;

    /// Collects what a node knows, given its [`Config::cluster_keys`].
    #[must_use]
    pub fn of(settings: &Config, keys: ClusterKeys) -> Self {
        let services = settings.file_services().into_iter();
        let services =
            services.map(|it| FileService { config: it.config, options: it.options, hardware: it.hardware });
        Self { cluster: settings.cluster.clone(), keys, services: services.collect() }
    }

    /// The cluster's name.
    #[must_use]
    pub fn cluster(&self) -> &str {
        &self.cluster
    }

    /// The secrets of the cluster, and of the services that have their own.
    #[must_use]
    pub const fn keys(&self) -> &ClusterKeys {
        &self.keys
    }

    /// The services of the exporting node's configuration file.
    pub fn services(&self) -> impl Iterator<Item = &ServiceConfig> {
        self.services.iter().map(|service| &service.config)
    }

    /// Describes the file without its secrets.
    #[must_use]
    pub fn exported(&self) -> Exported {
        Exported::of(&self.keys, self.services().map(|service| service.name.clone()).collect())
    }

    /// The text of the file, which is secret.
    ///
    /// # Errors
    /// If a service names a path that is not UTF-8.
    pub fn format(&self) -> Result<String, toml::ser::Error> {
        let own =
            self.keys.services.iter().filter_map(|(name, own)| Some((name.clone(), own.as_ref()?.format())));
        let body = toml::to_string(&Body {
            cluster: self.cluster.clone(),
            secrets: self.keys.secrets.as_ref().map(Secrets::format),
            own_secrets: own.collect(),
            services: self.services.clone(),
        })?;
        Ok(format_checked(TITLE, lines(body.as_bytes())))
    }

    /// Parses the text of a file. A byte order mark and the kind and amount of white space do not matter.
    ///
    /// # Errors
    /// A description of what is invalid, which quotes nothing of the text.
    pub fn parse(text: &str) -> Result<Self, &'static str> {
        const UNREADABLE: &str = "this version of sustain cannot read its contents";
        let lines = checked_words(text, TITLE).map_err(|flaw| match flaw {
            Flaw::Title => "it does not start with `sustain recovery file, version 1`",
            Flaw::Truncated => "it is truncated",
            Flaw::Checksum => "its checksum does not match",
        })?;
        let mut bytes = Vec::new();
        for (_, line) in lines {
            URL_SAFE_NO_PAD.decode_vec(line, &mut bytes).map_err(|_| UNREADABLE)?;
        }
        let body: Body =
            std::str::from_utf8(&bytes).ok().and_then(|it| toml::from_str(it).ok()).ok_or(UNREADABLE)?;
        let with_file = body.services.iter().filter(|service| service.config.secret_file.is_some());
        let mut keys = ClusterKeys {
            secrets: body.secrets.as_deref().map(Secrets::parse).transpose()?,
            services: with_file.map(|service| (service.config.name.clone(), None)).collect(),
        };
        for (name, own) in body.own_secrets {
            keys.services.insert(name, Some(Secrets::parse(&own)?));
        }
        Ok(Self { cluster: body.cluster, keys, services: body.services })
    }

    /// The name of the file, in a recovered node's directory, for a service's secrets or for the cluster's.
    #[must_use]
    pub fn secret_file(service: Option<&ServiceName>) -> String {
        // A service's name has no dot, so these cannot collide.
        service.map_or_else(|| "cluster.secret".to_owned(), |service| format!("{service}.service.secret"))
    }

    /// The configuration of `own` as the only member of the new cluster, with the services that `is_kept` selects.
    ///
    /// # Errors
    /// If a setting cannot be written as TOML.
    pub fn configuration(
        &self,
        own: &NodeConfig,
        listen: Option<SocketAddr>,
        addresses: &[Address],
        is_kept: impl Fn(&ServiceName) -> bool,
    ) -> Result<String, toml::ser::Error> {
        let mut table = Table::try_from(Config {
            secret_file: self.keys.secrets.as_ref().map(|_| Self::secret_file(None).into()),
            listen: listen.filter(|listen| *listen != own.address),
            addresses: addresses.to_vec(),
            ..Config::new(self.cluster.clone(), own.name.clone(), vec![own.clone()])
        })?;
        let kept = self.services.iter().filter(|service| is_kept(&service.config.name));
        let services = kept
            .map(|service| service.on(own, listen.unwrap_or(own.address).ip()))
            .collect::<Result<Vec<_>, _>>()?;
        if !services.is_empty() {
            table.insert("services".to_owned(), services.into());
        }
        toml::to_string(&table)
    }
}

/// The entries of the file that holds this document.
pub(super) fn lines(body: &[u8]) -> impl Iterator<Item = (&'static str, String)> {
    body.chunks(LINE_BYTES).map(|line| ("data", URL_SAFE_NO_PAD.encode(line)))
}

impl FileService {
    /// The service's table in the configuration of another node, which listens on `ip`.
    fn on(&self, own: &NodeConfig, ip: IpAddr) -> Result<Table, toml::ser::Error> {
        let (mut config, mut options) = (self.config.clone(), self.options.clone());
        // The file names the current defaults wherever they apply, and the recovered store may have no record.
        options.defaults.get_or_insert(Defaults::Former);
        config.first_server.clone_from(&own.name);
        config.secret_file = config.secret_file.map(|_| RecoveryFile::secret_file(Some(&config.name)).into());
        // Any other address belonged to the lost machine.
        let is_portable = |listen: SocketAddr| {
            listen.ip().is_unspecified() || listen.ip().is_loopback() && !own.address.ip().is_loopback()
        };
        let tcp = config.forwards.iter_mut().map(|forward| &mut forward.listen);
        let udp = options.udp_forwards.iter_mut().map(|forward| &mut forward.listen);
        tcp.chain(udp).filter(|listen| !is_portable(**listen)).for_each(|listen| listen.set_ip(ip));
        let mut table = Table::try_from(config)?;
        table.extend(Table::try_from(options)?);
        if let Some(vm) = table.get_mut("vm").and_then(Value::as_table_mut) {
            vm.extend(Table::try_from(&self.hardware)?);
        }
        Ok(table)
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use proptest::prelude::*;
    use sustain_proto::NodeId;
    use sustain_store::Secret;

    use super::*;
    use crate::config::parse;

    fn node(name: &str, address: &str) -> NodeConfig {
        let (id, address) = (NodeId::from_bytes([1; 32]), address.parse().unwrap());
        NodeConfig { name: name.to_owned(), id, address, priority: 1, domain: String::new() }
    }

    fn file() -> RecoveryFile {
        let config =
            Config::new("at home".to_owned(), "lost".to_owned(), vec![node("lost", "192.0.2.1:7411")]);
        let service = "[[services]]\nname = 'mail'\nfirst-server = 'lost'\nsecret-file = 'mail.secret'\n\
                       defaults = '0.4'\nminority-takeover = false\n\
                       [[services.udp-forwards]]\nlisten = '192.0.2.1:53'\nguest-port = 53\n\
                       [[services.forwards]]\nlisten = '192.0.2.1:25'\nguest-port = 25\n\
                       [[services.forwards]]\nlisten = '127.0.0.1:22'\nguest-port = 22\n\
                       [services.vm]\nmemory = '1G'\ndisk = 'mail.raw'\ncold-boot = true\n";
        let text = toml::to_string(&config).unwrap() + service;
        let settings = parse(&text, Path::new("/lost/config.toml")).unwrap();
        let secrets = |byte| Some(Secrets::one(Secret::from_bytes([byte; 32])));
        let keys =
            ClusterKeys { secrets: secrets(1), services: [("mail".parse().unwrap(), secrets(2))].into() };
        RecoveryFile::of(&settings, keys)
    }

    /// The sample is only read, because later versions may write more settings.
    #[test]
    fn the_format_is_frozen() {
        let bytes =
            crate::frozen::samples("recovery-file", &[file().format().unwrap().into_bytes()]).remove(0);
        assert_eq!(RecoveryFile::parse(&String::from_utf8(bytes).unwrap()), Ok(file()));
    }

    #[test]
    fn a_file_survives_being_copied_as_text() {
        let text = file().format().unwrap();
        assert!(text.is_ascii() && text.lines().all(|line| line.len() <= 72));
        for copy in [
            text.clone(),
            format!("\u{feff} {}", text.trim_end().replace('\n', "\r\n")),
            text.replace('\n', " "),
        ] {
            assert_eq!(RecoveryFile::parse(&copy), Ok(file()));
        }
    }

    #[test]
    fn a_configured_service_moves_to_the_new_node_with_all_its_keys() {
        let text = file().configuration(&node("new", "198.51.100.7:7411"), None, &[], |_| true).unwrap();
        let mail = parse(&text, Path::new("/new/config.toml")).unwrap().file_services().remove(0);
        let ports: Vec<String> = mail.forwards.iter().map(|forward| forward.listen.to_string()).collect();
        assert_eq!(ports, ["198.51.100.7:25", "127.0.0.1:22"]);
        assert_eq!(mail.udp_forwards()[0].listen.to_string(), "198.51.100.7:53");
        assert_eq!(mail.secret_file.as_deref(), Some(Path::new("/new/mail.service.secret")));
        assert_eq!(mail.resolve().defaults, Defaults::Former);
        assert!(mail.hardware.cold_boot == Some(true) && !mail.minority_takeover());
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            rng_seed: proptest::test_runner::RngSeed::Fixed(1),
            ..ProptestConfig::default()
        })]

        #[test]
        fn a_changed_or_truncated_file_is_refused(position: prop::sample::Index, other in "[!-~]") {
            let mut text = file().format().unwrap();
            let at = position.index(text.len() - 1);
            prop_assert!(RecoveryFile::parse(&text[..at]).is_err());
            prop_assume!(text[at..=at] != other);
            text.replace_range(at..=at, &other);
            prop_assert!(RecoveryFile::parse(&text).is_err());
        }
    }
}
