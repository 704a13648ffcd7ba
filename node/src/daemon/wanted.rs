//! Derives the services that this node should run from its configuration and the cluster's definitions.

use sustain_proto::{NodeId, ServiceName};

use crate::api::boot_files::BootFiles;
use crate::config::{Consent, NodeSettings, ResolvedService, ServiceSettings, ServiceSpec, lacks_secret};
use crate::definitions::{Definition, State};

/// Replaces a directory of programs that the node does not allow, so that not even a drill can run them.
const NO_PROGRAMS: &str = "/dev/null";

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
}

/// What follows from the definitions.
#[derive(Debug, Default)]
pub(super) struct Created {
    pub(super) wanted: Vec<Wanted>,
    /// Active services whose definitions this node cannot use. Those that run already keep their settings.
    pub(super) unusable: Vec<Definition>,
    pub(super) problems: Vec<(ServiceName, String)>,
}

/// The services of the configuration.
pub(super) fn in_file(node: &NodeSettings) -> Vec<Wanted> {
    let wanted = |settings: ServiceSettings| Wanted {
        is_first: settings.first_server == node.name,
        refusal: lacks_secret(node, &settings),
        definition: None,
        settings: settings.resolve(),
    };
    node.file_services().into_iter().map(wanted).collect()
}

/// The created services. A node without a service's key runs nothing for it, and only stores its snapshots.
pub(super) fn created(
    node: &NodeSettings,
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
            _ if !definition.has_key => created.unusable.push(definition),
            Ok(spec) if spec.service.name == name => {
                let mut settings = spec.on(node, &files.directory(&name));
                let refusal = withhold(&mut settings, node);
                let is_first = definition.creator == own;
                let definition = Some(definition);
                created.wanted.push(Wanted { settings: settings.resolve(), definition, is_first, refusal });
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
    created
}

/// Removes what the node does not allow from the settings, and returns the reason that it cannot take over.
fn withhold(settings: &mut ServiceSettings, node: &NodeSettings) -> Option<String> {
    let missing = Consent::missing(settings, &node.options.allow)?;
    let service = &mut settings.config;
    if let Some(command) = service.command.as_mut().filter(|_| missing.contains(Consent::CommandDriver)) {
        command.folder = NO_PROGRAMS.into();
    }
    if missing.contains(Consent::Hooks) {
        service.hook.clear();
    }
    if missing.contains(Consent::CommandProbes) {
        service.probe = None;
    }
    if let Some(vm) = service.vm.as_mut().filter(|_| missing.contains(Consent::Outbound)) {
        vm.outbound = false;
    }
    Some(format!("the service needs {missing}, which {} does not allow: {}", node.name, missing.remedy()))
}
