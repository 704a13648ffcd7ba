//! Formats a service as the command that adds it.

use std::path::Path;

use sustain_node::config::ServiceSettings;
use sustain_proto::human::quoted;

/// Returns the command that adds an equivalent service to `config`. Settings without an option keep their defaults.
pub(crate) fn as_command(service: &ServiceSettings, has_own_secret: bool, config: &Path) -> String {
    let mut words =
        vec!["snapctl".to_owned(), "service".to_owned(), "add".to_owned(), service.name.to_string()];
    let mut option = |name: &str, value: Option<String>| {
        if let Some(value) = value {
            words.extend([name.to_owned(), quoted(&value)]);
        }
    };
    let path = |path: &Option<std::path::PathBuf>| path.as_ref().map(|path| path.display().to_string());
    option("--config", Some(config.display().to_string()));
    option("--first-server", Some(service.first_server.clone()));
    if let Some(vm) = &service.vm {
        option("--disk", path(&vm.disk));
        option("--kernel", path(&vm.kernel));
        option("--initramfs", path(&vm.initramfs));
        option("--kernel-args", vm.kernel_args.clone());
        option("--memory", Some(vm.memory.to_string()));
        option("--cpus", Some(vm.cpus.to_string()));
        option("--accel", Some(vm.accel.as_str().to_owned()));
    }
    option("--command-dir", service.command.as_ref().map(|command| command.folder.display().to_string()));
    for forward in &service.forwards {
        option("--forward", Some(format!("{}:{}", forward.listen, forward.guest_port)));
    }
    for forward in service.udp_forwards() {
        option("--forward", Some(format!("{}:{}/udp", forward.listen, forward.guest_port)));
    }
    for port in &service.options.proxy_protocol {
        option("--proxy-protocol", Some(port.to_string()));
    }
    option("--client-addresses", service.client_addresses().key().map(|mode| mode.to_string()));
    option("--max-connections", service.options.max_connections.map(|max| max.to_string()));
    option("--durability", service.durability().key().map(|mode| mode.to_string()));
    option("--interval", Some(service.interval.to_string()));
    option("--tolerance", Some(service.tolerance.to_string()));
    option("--type", Some(service.kind.to_string()));
    option("--merge-helper", service.merge.as_ref().map(|merge| merge.helper.clone()));
    option("--secret-file", has_own_secret.then(|| "FILE".to_owned()));
    if service.vm.as_ref().is_some_and(|vm| vm.outbound) {
        words.push("--outbound".to_owned());
    }
    words.join(" ")
}

#[cfg(test)]
mod tests {
    use sustain_node::config::ServiceConfig;

    use super::*;

    #[test]
    fn the_command_has_the_options_for_clients() {
        let service: ServiceConfig = toml::from_str("name = 'a'\nfirst-server = 'a'").unwrap();
        let mut service = ServiceSettings::from(service);
        let keys = "client-addresses = 'real'\nmax-connections = 7\nproxy-protocol = [25]\n\
                    udp-forwards = [{ listen = '192.0.2.1:5353', guest-port = 53 }]";
        service.options = toml::from_str(keys).unwrap();
        let command = as_command(&service, false, Path::new("/c")).replace('\'', "");
        let options =
            "--forward 192.0.2.1:5353:53/udp --proxy-protocol 25 --client-addresses real --max-connections 7";
        assert!(command.contains(options), "{command}");
    }
}
