//! Derives the services that this node should run from its configuration and the cluster's definitions.

use sustain_proto::{NodeId, ServiceName};

use crate::api::boot_files::BootFiles;
use crate::api::listeners::Listener;
use crate::config::{NodeSettings, ResolvedService, ServiceSpec, lacks_secret};
use crate::definitions::{Definition, State};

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
    let wanted = |settings: ResolvedService| Wanted {
        is_first: settings.first_server == node.name,
        refusal: lacks_secret(node, &settings),
        definition: None,
        yielded: Vec::new(),
        settings,
    };
    node.file_services().iter().map(|service| wanted(service.resolve())).collect()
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
                let refusal = settings.withhold(node);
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
    /// Gives a port that several services claim after concurrent edits to the one whose last edit is the oldest. Only
    /// the definitions decide, so all nodes agree, in whatever order they have learned of the edits.
    fn settle_ports(&mut self) {
        let mut claimants: Vec<&mut Wanted> = self.wanted.iter_mut().collect();
        claimants.sort_by_key(|wanted| wanted.definition.as_ref().map(|it| (it.changed_ms, it.id)));
        let mut earlier: Vec<&ResolvedService> = Vec::new();
        for Wanted { settings, yielded, .. } in claimants {
            let name = &settings.name;
            for listener in Listener::all_of(settings) {
                let Some(holder) = earlier.iter().find(|other| listener.is_used_by(other)) else { continue };
                let what = format!(
                    "its port {listener} leads to the service {}; choose another with \
                     `snapctl service set {name} --forward HOST:GUEST{}`",
                    holder.name,
                    listener.suffix()
                );
                self.problems.push((name.clone(), what));
                yielded.push(listener);
            }
            earlier.push(settings);
        }
    }
}
