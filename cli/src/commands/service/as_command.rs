//! Formats a service as the command that adds it.

use std::path::Path;

use sustain_node::add_arguments;
use sustain_node::config::ServiceSettings;
use sustain_proto::human::quoted;

/// Returns the command that adds an equivalent service to `config`. Settings without an option keep their defaults.
pub(crate) fn as_command(service: &ServiceSettings, has_own_secret: bool, config: &Path) -> String {
    let mut words = vec!["--config".to_owned(), config.display().to_string()];
    words.extend(add_arguments(service));
    if has_own_secret {
        words.extend(["--secret-file".to_owned(), "FILE".to_owned()]);
    }
    let words: Vec<String> = words.iter().map(quoted).collect();
    format!("snapctl service add {} {}", service.name, words.join(" "))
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
