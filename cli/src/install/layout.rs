//! The locations of an installed node's files, which `packaging/sustain.service` also names, and its configuration.

use std::path::Path;

use sustain_node::exit;
use sustain_node::operations::Failure;
use toml::{Table, Value};

use super::options::NodeOptions;

/// The configuration. It belongs to root, so that the daemon cannot change its own `allow`.
pub(crate) const CONFIG: &str = "/etc/sustain/config.toml";

/// The directory with the keys, the store, the running VMs and the admin socket.
pub(crate) const STATE: &str = "/var/lib/sustain";

/// The daemon's user and group.
pub(super) const USER: &str = "sustain";

/// The keys, of the node and of its services, whose values are paths of the node's own files.
const PATHS: [&str; 5] = ["key-file", "secret-file", "store", "admin-socket", "run"];

const HEADER: &str = "# Configuration of this sustain node. /usr/share/doc/sustain/config.toml explains every key.\n\
                      # `systemctl restart sustain` applies changes.\n\n";

/// Converts a configuration that was written for [`STATE`] to one for [`CONFIG`].
pub(super) fn installed_config(text: &str, options: &NodeOptions) -> Result<String, Failure> {
    let invalid = |error: &dyn std::fmt::Display| {
        Failure::new(exit::FAILURE, format!("invalid configuration: {error}"))
    };
    let mut table: Table = text.parse().map_err(|error| invalid(&error))?;
    make_absolute(&mut table);
    let services = table.get_mut("services").and_then(Value::as_array_mut);
    services.into_iter().flatten().filter_map(Value::as_table_mut).for_each(make_absolute);
    match options.http() {
        Some(address) => table.insert("http".to_owned(), address.to_string().into()),
        None => table.remove("http"),
    };
    let allowed: Vec<&str> = options.allowed().iter().map(|consent| consent.as_str()).collect();
    table.insert("allow".to_owned(), allowed.into());
    Ok(format!("{HEADER}{}", toml::to_string(&table).map_err(|error| invalid(&error))?))
}

fn make_absolute(table: &mut Table) {
    for key in PATHS {
        if let Some(Value::String(path)) = table.get_mut(key) {
            *path = Path::new(STATE).join(&*path).to_string_lossy().into_owned();
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use sustain_node::NewNode;
    use sustain_node::config::{Config, Consent, parse};
    use sustain_proto::Details;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[arg(long)]
        dir: Option<String>,
        #[command(flatten)]
        options: NodeOptions,
    }

    fn installed(arguments: &[&str]) -> Config {
        let directory = tempfile::tempdir().unwrap();
        let address = "192.0.2.1:7411".parse().unwrap();
        let details = Details { name: "attic".to_owned(), address, domain: String::new(), priority: 1 };
        let node = NewNode::prepare(directory.path()).unwrap();
        let staged = std::fs::read_to_string(node.create_cluster("home", details, None).unwrap()).unwrap();
        let options = Line::parse_from([&["init"], arguments].concat()).options;
        parse(&installed_config(&staged, &options).unwrap(), Path::new(CONFIG)).unwrap()
    }

    #[test]
    fn by_default_a_node_writes_only_to_its_state_and_offers_nothing_to_the_network() {
        let node = installed(&[]);
        let files = [&node.key_file, node.secret_file.as_ref().unwrap(), &node.store, &node.run];
        for path in files.into_iter().chain([&node.admin_socket, &node.roster_file()]) {
            assert_eq!(path.parent().unwrap(), Path::new(STATE));
        }
        assert!(node.http.unwrap().ip().is_loopback());
        assert!(node.allow.is_empty());
    }

    #[test]
    fn the_options_reach_the_configuration() {
        let node = installed(&["--http", "192.0.2.1", "--allow", "outbound,hooks", "--allow", "hooks"]);
        assert_eq!(node.http.unwrap().to_string(), "192.0.2.1:7480");
        assert_eq!(node.allow, [Consent::Hooks, Consent::Outbound].into());
        assert_eq!(installed(&["--http", "off"]).http, None);
        assert!(Line::try_parse_from(["init", "--http", "127.0.0.1:0"]).is_err());
    }
}
