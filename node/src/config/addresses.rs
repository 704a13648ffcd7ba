//! The addresses in a configuration that [`NodeConfig`](super::NodeConfig) cannot hold: host names, and a node's
//! further addresses.

use std::net::SocketAddr;

use serde::Deserialize;
use sustain_gossip::PathConfig;
use sustain_proto::address::Address;
use sustain_proto::limits::{NODE_ADDRESSES_MAX, NODE_HOST_NAMES_MAX};
use toml::Spanned;
use toml::de::{DeTable, DeValue, Error, ValueDeserializer};

use super::Config;

/// Replaces each host name in `nodes` by its placeholder. Returns the name of each entry, if it has one.
pub(super) fn replace_host_names(root: &mut DeTable<'_>) -> Result<Vec<Option<Address>>, Error> {
    let Some(DeValue::Array(nodes)) = root.get_mut("nodes").map(Spanned::get_mut) else {
        return Ok(Vec::new());
    };
    let replace = |node: &mut Spanned<DeValue<'_>>| {
        let DeValue::Table(node) = node.get_mut() else { return Ok(None) };
        let is_name = |text: &str| text.parse::<SocketAddr>().is_err();
        let Some(value) = node.get_mut("address").filter(|it| it.get_ref().as_str().is_some_and(is_name))
        else {
            return Ok(None);
        };
        // An error has its position only if it arises inside a table or an array.
        let list = DeValue::Array([value.clone()].into_iter().collect());
        let [address] =
            <[Address; 1]>::deserialize(ValueDeserializer::from(Spanned::new(value.span(), list)))?;
        *value.get_mut() = DeValue::String(address.ip_or_placeholder().to_string().into());
        Ok(address.ip().is_none().then_some(address))
    };
    nodes.iter_mut().map(replace).collect()
}

impl Config {
    /// How the node finds its peers and is found.
    pub(crate) fn paths(&self) -> PathConfig {
        let mut paths = PathConfig::default();
        (paths.addresses, paths.host_names) = (self.own_addresses(), self.host_names.clone());
        paths.relay = self.relay.unwrap_or(paths.relay);
        paths.discovery = vec!["/proc/self/exe".into(), "discover".into()];
        paths
    }

    /// The addresses at which the operator says that this node is reached.
    fn own_addresses(&self) -> Vec<Address> {
        let own = self.own().filter(|_| !self.behind_nat);
        let own = own.map(|own| self.host_names.get(&own.id).cloned().unwrap_or(own.address.into()));
        let further = self.addresses.iter().filter(|address| Some(*address) != own.as_ref());
        own.iter().chain(further).cloned().collect()
    }
}

pub(super) fn check(config: &Config) -> Result<(), String> {
    let addresses = config.own_addresses();
    let names = addresses.iter().filter(|address| address.ip().is_none()).count();
    if addresses.len() > NODE_ADDRESSES_MAX || names > NODE_HOST_NAMES_MAX {
        return Err(format!(
            "`addresses`: with its entry in `nodes`, a node has at most {NODE_ADDRESSES_MAX} addresses, of which \
             {NODE_HOST_NAMES_MAX} may be host names"
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(keys: &str, address: &str) -> Result<Config, String> {
        let text = format!(
            "cluster = 'c'\nname = 'a'\nkey-file = 'k'\nstore = 's'\nadmin-socket = 'a'\nrun = 'r'\n{keys}\n\
             [[nodes]]\nname = 'a'\nid = '{}'\naddress = '{address}'\npriority = 1\n",
            "1".repeat(64)
        );
        crate::config::parse(&text, "/config.toml".as_ref())
            .map_err(|error| sustain_base::error_chain(&error))
    }

    #[test]
    fn a_node_has_host_names_and_further_addresses() {
        let own = |keys, address| -> Vec<String> {
            parse(keys, address).unwrap().own_addresses().into_iter().map(String::from).collect()
        };
        assert_eq!(own("addresses = ['[::1]:2', 'a.example:1']", "A.example:1"), ["a.example:1", "[::1]:2"]);
        assert_eq!(own("", "192.0.2.1:1"), ["192.0.2.1:1"]);
        assert_eq!(own("behind-nat = true", "192.0.2.1:1"), [""; 0]);
    }

    #[test]
    fn invalid_addresses_are_named_with_their_line() {
        let error = parse("", "a.example").unwrap_err();
        assert!(error.contains("needs a port") && error.contains("line 11"), "{error}");
        assert!(parse("addresses = ['192.0.2.300:1']", "a:1").unwrap_err().contains("or a host name"));
        assert!(parse("addresses = ['b:1', 'c:1']", "a:1").unwrap_err().contains("2 may be host names"));
    }
}
