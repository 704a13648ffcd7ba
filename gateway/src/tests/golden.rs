//! The frozen encodings of the messages on a tunnel.

use std::fmt::Debug;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{CLIENT, CLIENT_V6, address, frozen};
use crate::message::{Ending, Inbox, ORIGIN_DISK_ONLY, Open, Peer, ToEntry, ToRouter, put};

/// Checks messages with their payloads.
fn assert_messages<M: Serialize + DeserializeOwned + Debug + PartialEq>(name: &str, all: &[(M, Vec<u8>)]) {
    let encode = |(message, payload): &(M, Vec<u8>)| {
        let mut bytes = Vec::new();
        put(&mut bytes, message, payload);
        bytes
    };
    let decode = |bytes: &[u8]| {
        let mut found = None;
        let keep = |message, payload: &[u8]| {
            found = Some((message, payload.to_vec()));
            Ok(())
        };
        Inbox::default().push(bytes, keep).unwrap();
        found.unwrap()
    };
    frozen::assert_values(name, all, encode, decode);
}

fn peer(client: &str, local: Option<&str>) -> Peer {
    Peer { client: address(client), local: local.map(|ip| ip.parse().unwrap()), guest_port: 53 }
}

#[test]
fn messages_to_the_router_are_frozen() {
    let open = Open {
        number: 300,
        client: address(CLIENT),
        guest_port: 443,
        received: 2,
        checksum: 0xdead_beef,
        has_end: true,
        credit: 3,
        required: 4,
    };
    let messages = [
        (ToRouter::Open(open), vec![]),
        (ToRouter::Open(Open { client: address(CLIENT_V6), has_end: false, ..open }), vec![]),
        (ToRouter::Listed, vec![]),
        (ToRouter::Data { number: 300, offset: 5 }, b"input".to_vec()),
        (ToRouter::End { number: 300, offset: 10 }, vec![]),
        (ToRouter::Confirm { number: 300, received: 6, credit: 7 }, vec![]),
        (ToRouter::Close { number: 300 }, vec![]),
        (ToRouter::Datagram(peer(CLIENT, Some("192.0.2.1"))), b"query".to_vec()),
        (ToRouter::Datagram(peer("[fe80::9%3]:7", Some("fe80::1"))), b"query".to_vec()),
    ];
    assert_messages("tunnel-to-router", &messages);
}

#[test]
fn messages_to_the_entry_node_are_frozen() {
    let mut messages = vec![
        (ToEntry::Welcome { run: 2, origin: Some(3) }, vec![]),
        (ToEntry::Goodbye { stamp: 4 }, vec![]),
        (ToEntry::Progress { number: 300, released: 5, credit: 6 }, vec![]),
        (ToEntry::Data { number: 300 }, b"output".to_vec()),
        (ToEntry::End { number: 300 }, vec![]),
        (ToEntry::Datagram(peer(CLIENT_V6, None)), b"answer".to_vec()),
    ];
    let endings = [Ending::Finished, Ending::Refused, Ending::Reset, Ending::Full, Ending::Lost];
    messages.extend(endings.map(|ending| (ToEntry::Closed { number: 300, ending }, vec![])));
    assert_messages("tunnel-to-entry", &messages);
}

#[test]
fn the_welcome_after_a_cut_is_frozen() {
    let welcome = ToEntry::Welcome { run: 2, origin: Some(ORIGIN_DISK_ONLY) };
    assert_messages("tunnel-to-entry-7", &[(welcome, vec![])]);
}
