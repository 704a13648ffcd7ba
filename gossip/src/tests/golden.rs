//! The frozen marks of a witness and of a connection for logs.

use std::collections::BTreeSet;
use std::num::NonZeroU16;

use quinn::ConnectionId;
use sustain_mesh::membership::witness::{Restriction, WITNESS_DOMAIN, entry_ports, is_witness};
use sustain_mesh::net::channel::{Channel, first_id_for_logs};
use sustain_proto::NodeId;

use super::frozen;

#[test]
fn the_domain_of_a_witness_is_frozen() {
    let bytes = frozen::assert_bytes("witness-domain", &[WITNESS_DOMAIN.as_bytes().to_vec()]).remove(0);
    assert!(is_witness(&String::from_utf8(bytes).unwrap()));
}

#[test]
fn the_first_id_of_a_connection_for_logs_is_frozen() {
    let mut id = first_id_for_logs(NodeId::from_bytes([0x11; 32]), &mut rand::rng()).to_vec();
    // These bytes are random.
    id[4..12].fill(9);
    let bytes = frozen::assert_bytes("log-connection-id", &[id]).remove(0);
    assert_eq!(Channel::of_forward(&ConnectionId::new(&bytes)), Channel::Logs);
}

#[test]
fn the_domain_of_a_public_entry_node_is_frozen() {
    let ports = BTreeSet::from([80, 443].map(|port| NonZeroU16::new(port).unwrap()));
    let label = Restriction { is_witness: true, ports: ports.clone() }.label();
    let bytes = frozen::assert_bytes("entry-domain", &[label.into_bytes()]).remove(0);
    let domain = String::from_utf8(bytes).unwrap();
    assert!(is_witness(&domain));
    assert_eq!(entry_ports(&domain), Some(ports));
}

#[test]
fn the_label_of_a_storage_only_node_is_frozen() {
    let ports = BTreeSet::from([80, 443].map(|port| NonZeroU16::new(port).unwrap()));
    let holders = [BTreeSet::new(), ports].map(|ports| Restriction { is_witness: false, ports });
    let decode = |bytes: &[u8]| Restriction::of_label(std::str::from_utf8(bytes).unwrap()).unwrap();
    frozen::assert_values("holder-label", &holders, |holder| holder.label().into_bytes(), decode);
}
