//! Derives the services that this node should run from its configuration and the cluster's definitions.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use sustain_proto::{NodeId, ServiceName};

use crate::api::boot_files::BootFiles;
use crate::config::{Config, Defaults, Hostname, ResolvedService, ServiceSpec, lacks_secret};
use crate::definitions::{Definition, State};
use crate::table::listeners::Listener;

/// A service as this node should run it.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Wanted {
    pub(super) settings: ResolvedService,
    /// None for a service of the configuration.
    pub(super) definition: Option<Definition>,
    /// Whether this node boots it if there is no snapshot.
    pub(super) is_first: bool,
    /// Why this node must not be its primary.
    pub(super) refusal: Option<String>,
    /// The ports of the service that stay closed, because they belong to another service.
    pub(super) yielded: Vec<Listener>,
}

/// The service that has each hostname on each shared port.
pub(super) type Owners = BTreeMap<SocketAddr, BTreeMap<Hostname, ServiceName>>;

/// What follows from the definitions.
#[derive(Debug, Default)]
pub(super) struct Created {
    pub(super) wanted: Vec<Wanted>,
    /// The services whose clients this node accepts as a public entry node.
    pub(super) public: Vec<Wanted>,
    /// Active services whose definitions this node cannot use. Those that run already keep their settings.
    pub(super) unusable: Vec<Definition>,
    pub(super) owners: Owners,
    pub(super) problems: Vec<(ServiceName, String)>,
}

/// The services of the configuration.
pub(super) fn in_file(node: &Config) -> Vec<Wanted> {
    let mut all = Vec::new();
    for service in node.file_services() {
        let settings = service.resolve();
        let hidden = if settings.defaults == Defaults::Current { service.address_refusal() } else { None };
        all.push(Wanted {
            is_first: settings.first_server == node.name,
            refusal: lacks_secret(node, &settings).or(hidden.map(str::to_owned)),
            definition: None,
            yielded: Vec::new(),
            settings,
        });
    }
    all
}

/// The created services. A node without a service's key does not run it, and opens only the ports in `public-entry`.
pub(super) fn created(
    node: &Config,
    own: NodeId,
    definitions: Vec<Definition>,
    files: &BootFiles,
) -> Created {
    let mut created = Created::default();
    for definition in definitions.into_iter().filter(|definition| definition.state == State::Active) {
        let name = definition.name.clone();
        let mut problem = |what: String| created.problems.push((name.clone(), what));
        for conflict in &definition.conflicts {
            problem(format!("{conflict}; `snapctl service set {name}` confirms the current settings"));
        }
        if node.services.iter().any(|service| service.name == name) {
            problem(format!(
                "the cluster and this node's configuration both define it, and the configuration is in effect here; \
                 remove one with `snapctl service rm {name}` or `snapctl service delete {name}`"
            ));
            continue;
        }
        match ServiceSpec::parse(&definition.settings) {
            _ if !definition.has_key && node.public_entry.is_empty() => created.unusable.push(definition),
            Ok(spec) if spec.service.name == name && !definition.has_key => {
                if let Some(settings) = spec.on_public_entry(node) {
                    created.public.push(Wanted {
                        settings: settings.resolve(),
                        definition: Some(definition),
                        is_first: false,
                        refusal: None,
                        yielded: Vec::new(),
                    });
                }
            }
            Ok(spec) if spec.service.name == name => {
                let mut settings = spec.on(node, &files.directory(&name));
                let refusal = settings.withhold(node).or_else(|| {
                    let remedy = settings.resolve().network().lan_remedy()?;
                    Some(format!("{} allows no guest on its LAN: {remedy}", node.name))
                });
                let is_first = definition.creator == own;
                let definition = Some(definition);
                created.wanted.push(Wanted {
                    settings: settings.resolve(),
                    definition,
                    is_first,
                    refusal,
                    yielded: Vec::new(),
                });
            }
            parsed => {
                let why = parsed.err().unwrap_or_else(|| "it names another service".to_owned());
                problem(format!(
                    "this node cannot read version {} of its definition: {why}",
                    definition.version
                ));
                created.unusable.push(definition);
            }
        }
    }
    created.settle_ports();
    created
}

impl Created {
    /// Gives a port or a hostname that several services claim after concurrent edits to the one whose last edit is the
    /// oldest. Only the definitions decide, so all nodes agree, in whatever order they have learned of the edits.
    fn settle_ports(&mut self) {
        let mut claimants: Vec<&mut Wanted> = self.wanted.iter_mut().chain(&mut self.public).collect();
        claimants.sort_by_key(|wanted| wanted.definition.as_ref().map(|it| (it.changed_ms, it.id)));
        let mut held: Vec<(Listener, &ServiceName)> = Vec::new();
        for Wanted { settings, yielded, .. } in claimants {
            let name = &settings.name;
            for listener in Listener::all_of(settings) {
                if let Some((_, holder)) = held.iter().find(|(other, _)| listener.competes_with(*other)) {
                    let what = format!(
                        "its port {listener} leads to the service {holder}; choose another with \
                         `snapctl service set {name} --forward HOST:GUEST{}`",
                        listener.suffix()
                    );
                    self.problems.push((name.clone(), what));
                    yielded.push(listener);
                    continue;
                }
                held.push((listener, name));
                if !listener.is_shared {
                    continue;
                }
                let owners = self.owners.entry(listener.address).or_default();
                for hostname in &settings.hostnames {
                    let owner = owners.entry(hostname.clone()).or_insert_with(|| name.clone());
                    if owner != name {
                        let what = format!(
                            "its hostname {hostname} on {listener} leads to the service {owner}; remove it with \
                             `snapctl service set {name} --remove-hostname '{hostname}'`"
                        );
                        self.problems.push((name.clone(), what));
                    }
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn wanted(name: &str, address: &str, hostnames: &[&str]) -> Wanted {
        let spec = ServiceSpec::parse(&format!(
            "adapts-tolerance = true\noptions.hostnames = {hostnames:?}\n[service]\nname = '{name}'\n\
             first-server = 'a'\ndriver = 'command'\ncommand.folder = '/'\n\
             forwards = [{{ listen = '{address}:80', guest-port = 80 }}]"
        ));
        let settings = spec.unwrap().resolve();
        Wanted { settings, definition: None, is_first: false, refusal: None, yielded: Vec::new() }
    }

    #[test]
    fn a_later_claimant_loses_only_the_contested_hostnames() {
        let wanted = vec![
            wanted("first", "0.0.0.0", &["a.org"]),
            wanted("unshared", "0.0.0.0", &[]),
            wanted("narrow", "127.0.0.1", &["b.org"]),
            wanted("last", "0.0.0.0", &["a.org", "*.org"]),
        ];
        let mut created = Created { wanted, ..Created::default() };
        created.settle_ports();
        let owners: Vec<_> =
            created.owners.values().flatten().map(|(name, owner)| format!("{name} {owner}")).collect();
        assert_eq!(owners, ["*.org last", "a.org first"]);
        let yielded: Vec<_> = created.wanted.iter().map(|wanted| wanted.yielded.len()).collect();
        assert_eq!(yielded, [0, 1, 1, 0]);
        assert_eq!(created.problems.len(), 3);
        assert!(created.problems.iter().all(|(_, what)| what.contains("leads to the service first")));
    }
}
