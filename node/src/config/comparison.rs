//! Logic: the settings of a service that must be equal on all nodes, and how two nodes differ in them.

use sustain_proto::human::Size;

use super::ServiceSettings;

/// Names and values. Paths and addresses are left out, because they may differ.
pub(crate) type Definition = Vec<(String, String)>;

pub(crate) fn definition_of(service: &ServiceSettings) -> Definition {
    let presence = |is_set: bool| if is_set { "set" } else { "not set" }.to_owned();
    let mut ports: Vec<u16> = service.forwards.iter().map(|forward| forward.guest_port.get()).collect();
    ports.sort_unstable();
    ports.dedup();
    let has_header = |port: &&u16| (**port).try_into().is_ok_and(|port| service.uses_proxy_protocol(port));
    let proxied: Vec<&u16> = ports.iter().filter(has_header).collect();
    let mut settings = vec![
        ("type", service.kind.to_string()),
        ("durability", service.durability().to_string()),
        ("tolerance", service.tolerance.to_string()),
        ("site durability", service.site_durability().to_string()),
        ("driver", if service.command.is_some() { "command" } else { "qemu" }.to_owned()),
        ("merge helper", presence(service.merge.is_some())),
        ("guest ports", format!("{ports:?}")),
        ("PROXY ports", format!("{proxied:?}")),
    ];
    if let Some(vm) = &service.vm {
        settings.extend([
            ("memory", Size(vm.memory.get()).to_string()),
            ("cpus", vm.cpus.to_string()),
            ("disk", presence(vm.disk.is_some())),
            ("outbound", vm.outbound.to_string()),
            ("client addresses", if service.has_real_addresses() { "real" } else { "hidden" }.to_owned()),
        ]);
    }
    settings.into_iter().map(|(name, value)| (name.to_owned(), value)).collect()
}

/// Describes the settings that both have and that differ.
pub(crate) fn difference(own: &Definition, other: &Definition) -> Option<String> {
    let differs = |(name, value): &(String, String)| {
        let (_, theirs) = other.iter().find(|(key, theirs)| key == name && theirs != value)?;
        Some(format!("{name} {value} instead of {theirs}"))
    };
    let all: Vec<String> = own.iter().filter_map(differs).collect();
    (!all.is_empty()).then(|| all.join(", "))
}

impl ServiceSettings {
    /// Describes the settings that must be equal on all nodes and are not, such as `durability sync instead of async`.
    #[must_use]
    pub fn difference_from(&self, other: &Self) -> Option<String> {
        difference(&definition_of(self), &definition_of(other))
    }
}
