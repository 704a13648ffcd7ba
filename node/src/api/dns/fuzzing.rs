//! The fuzz target for DNS queries, and the zone that it and the tests use. Not a stable interface.

use std::net::IpAddr;

use super::message::{Transport, answer};
use super::view::{Node, Service, View};
use super::zone::Zone;
use crate::config::DnsConfig;
use crate::limits::DNS_DATAGRAM_BYTES_MAX;

pub(super) fn zone() -> Option<Zone> {
    let records = format!(
        "mx = [{{ name = '@', preference = 10, host = 'mail' }}, {{ name = 'mail', preference = 0, host = '.' }}]
         txt = [{{ name = '@', text = 'v=spf1 mx -all' }}, {{ name = 'key._domainkey', text = '{}' }},
                {{ name = 'long', text = '{}' }}, {{ name = 'empty', text = '' }}]",
        "k".repeat(600),
        "l".repeat(2_000)
    );
    let text = format!("listen = '0.0.0.0:53'\nzone = 'home.example.'\n{records}");
    let config: DnsConfig = toml::from_str(&text).ok()?;
    Zone::new(&config)
}

/// Four nodes, of which the first two are in one site. `mail` runs on the second, and the last only stores data.
pub(super) fn view() -> View {
    let node = |name: &str, is_near, addresses: &[&str]| {
        let addresses = addresses.iter().flat_map(|text| text.parse()).collect();
        Node { name: name.to_owned(), addresses, is_reachable: true, is_near, site: String::new() }
    };
    let nodes = vec![
        node("attic", true, &["192.168.0.1", "192.0.2.1", "fe80::1", "127.0.0.1"]),
        node("cellar", true, &["192.168.0.2", "2001:db8::2", "100::1"]),
        node("away", false, &["192.168.0.3", "198.51.100.3"]),
        node("store.lan", false, &["10.0.0.4"]),
    ];
    let mail =
        Service { name: "mail".to_owned(), primary: Some(1), proxies: vec![0, 1, 2], ..Service::default() };
    View { nodes, services: vec![mail, Service { name: "wiki".to_owned(), ..Service::default() }] }
}

/// A query with ID 77, and with an OPT record if `edns` gives its version and datagram size.
#[must_use]
pub fn query(name: &str, kind: u16, edns: Option<(u8, u16)>) -> Vec<u8> {
    let mut bytes = vec![0, 77, 1, 0, 0, 1, 0, 0, 0, 0, 0, edns.is_some().into()];
    bytes.extend(super::zone::name_of(name).map(|name| name.into_octets()).unwrap_or_default());
    bytes.extend([kind.to_be_bytes(), [0, 1]].concat());
    if let Some((version, size)) = edns {
        bytes.extend([&[0, 0, 41][..], &size.to_be_bytes(), &[0, version, 0, 0, 0, 0]].concat());
    }
    bytes
}

/// Every query gets a bounded, well-formed response with its ID, and a response gets none.
pub fn message(bytes: &[u8]) {
    let bytes = &bytes[..bytes.len().min(DNS_DATAGRAM_BYTES_MAX.into())];
    let (zone, view) = (zone(), view());
    let ask =
        |bytes: &[u8]| answer(zone.as_ref()?, &view, (IpAddr::from([10, 0, 0, 1]), Transport::Udp), bytes);
    let response = ask(bytes);
    assert_eq!(response.is_some(), bytes.len() >= 12 && bytes[2] & 0x80 == 0);
    let Some(response) = response else { return };
    assert!(response.len() <= DNS_DATAGRAM_BYTES_MAX.into() && response[..2] == bytes[..2]);
    assert!(
        domain::base::Message::from_slice(&response).is_ok_and(|it| it.iter().all(|record| record.is_ok()))
    );
    assert_eq!(ask(&response), None);
}
