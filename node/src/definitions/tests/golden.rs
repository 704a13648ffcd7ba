//! The frozen encodings of the registry's files and messages. Signatures cover the revisions and the contexts.

use std::collections::BTreeSet;
use std::fs;
use std::sync::Arc;

use sustain_proto::{KeyId, NodeId, ServiceName, decode, encode};
use sustain_store::{Secret, Secrets};

use crate::config::compose::appliance_probe;
use crate::config::{Election, ServiceSpec};
use crate::definitions::files::{Files, Record};
use crate::definitions::logic::authority::{Credentials, Signer, unwrap};
use crate::definitions::logic::fact::{Clock, Content, Key, KeyStage, Revision, ServiceId, Settings, Stage};
use crate::definitions::logic::ledger::{Heads, Ledger};
use crate::definitions::logic::message::{self, Cursor, FORMAT, Report, Request, Response};
use crate::definitions::logic::settings::RecordKey;
use crate::definitions::logic::view::{View, hash_of_ids};
use crate::frozen;

const ID: ServiceId = ServiceId(0x0102);
const KEY_ID: KeyId = KeyId::from_bytes([0x99; 8]);
const SECRET: Secret = Secret::from_bytes([2; 32]);

fn name() -> ServiceName {
    "mail".parse().unwrap()
}

fn signers() -> Vec<Signer> {
    Signer::all(Some(&Secrets::one(Secret::from_bytes([1; 32]))))
}

/// A fact with keys in every stage and a secret, and then settings in every stage.
fn heads() -> Heads {
    let (author, creator) = (NodeId::from_bytes([0x11; 32]), NodeId::from_bytes([0x22; 32]));
    let sign = |content, secrets: &[Secret]| {
        let clock = Clock::after([].into_iter(), author).unwrap();
        let revision = Revision { name: name(), id: ID, clock, author, time_ms: 300, content };
        Arc::new(signers()[0].sign(revision, secrets).unwrap())
    };
    let keys = [KeyStage::Forgotten, KeyStage::Active, KeyStage::Waiting].into_iter().zip(4..);
    let keys = keys.map(|(stage, generation)| Key { generation, id: KEY_ID, stage }).collect();
    let stages = [
        Stage::Active,
        Stage::Deleted { purge_ms: 9 },
        Stage::Superseded,
        Stage::Purged { keys: vec![KEY_ID] },
    ];
    let settings = stages.map(|stage| {
        let text = "memory = 1".to_owned();
        sign(Content::Settings(Settings { stage, text, creator, created_ms: 5, version: 6, agreed: 7 }), &[])
    });
    [sign(Content::Keys(keys), &[SECRET])].into_iter().chain(settings).collect()
}

#[test]
fn files_are_frozen() {
    let [written, read] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let paths = ["definitions/mail.00000000000000000000000000000102", "definitions/authorities"];
    let (freed, authorities) = (Some(BTreeSet::from([KEY_ID])), BTreeSet::from([signers()[0].authority]));
    let files = Files::in_store(written.path());
    files.write(&Record { name: name(), id: ID, heads: heads(), freed: freed.clone() }).unwrap();
    files.write_authorities(&authorities).unwrap();
    let current = paths.map(|path| fs::read(written.path().join(path)).unwrap());

    fs::create_dir(read.path().join("definitions")).unwrap();
    for (path, bytes) in paths.iter().zip(frozen::assert_bytes("definitions-file", &current)) {
        fs::write(read.path().join(path), bytes).unwrap();
    }
    let files = Files::in_store(read.path());
    let record = files.read_all().unwrap().0.remove(0);
    assert_eq!(unwrap(&signers(), &record.heads[0]), [SECRET]);
    assert_eq!((record.name, record.id, record.heads, record.freed), (name(), ID, heads(), freed));
    assert_eq!(files.read_authorities(), authorities);
}

#[test]
fn the_messages_of_version_9_are_frozen() {
    let key = RecordKey::of(&Secret::from_bytes([1; 32]));
    assert_eq!(encode(FORMAT, &Request::RecordKeys).unwrap().last(), Some(&4));
    let response = encode(FORMAT, &Response::RecordKeys(vec![key])).unwrap();
    let derived = blake3::derive_key("sustain 2027 cluster setting key v1", &[1; 32]);
    assert!(response.ends_with(&[&[4, 1][..], &derived].concat()));
}

#[test]
fn messages_are_frozen() {
    let cursor = Cursor { epoch: 300, number: 2 };
    let requests = [
        Request::Changes { cursor, digest: [0x33; 32] },
        Request::Get(vec![[0x44; 32]]),
        Request::Pull,
        Request::Report(name()),
    ];
    frozen::assert_values(
        "definitions-request",
        &requests,
        |request| encode(FORMAT, request).unwrap(),
        |bytes| decode(FORMAT, bytes).unwrap(),
    );
    // Peers compare the digest and the fingerprints, so they are computed.
    let mut ledger = Ledger::default();
    ledger.set(&name(), ID, heads()[..2].to_vec());
    let changes = message::changes(&ledger, 300, (Cursor::default(), [0; 32]), Credentials::of(&signers()));
    let report = Report {
        fingerprint: View::of(ledger.namesakes(&name()).unwrap(), &signers()).fingerprint,
        freed: hash_of_ids([ID].iter()),
        has_secret: true,
        wall_ms: 5,
        keys_used: vec![KEY_ID],
    };
    let facts = message::facts(&ledger, &[[0; 32], changes.hashes[0]]);
    frozen::assert_values(
        "definitions-response",
        &[Response::Changes(changes), facts, Response::Pulled, Response::Report(report)],
        |response| encode(FORMAT, response).unwrap(),
        |bytes| decode(FORMAT, bytes).unwrap(),
    );
}

fn spec(options: &str, forwards: &str) -> ServiceSpec {
    let text = format!(
        "adapts-tolerance = true\noptions = {{ {options} }}\nhardware.auto-reboot = true\n[service]\n\
         name = 'mail'\nfirst-server = 'attic'\nforwards = [{forwards}]\nvm = {{ memory = '1GiB', disk = 'd' }}"
    );
    ServiceSpec::parse(&text).unwrap()
}

/// The samples are read and written again, because the defaults of a new definition may change.
fn assert_settings(name: &str, specs: &[ServiceSpec]) {
    let current: Vec<_> = specs.iter().map(|spec| spec.to_text().unwrap().into_bytes()).collect();
    for (spec, bytes) in specs.iter().zip(frozen::samples(name, &current)) {
        let text = String::from_utf8(bytes).unwrap();
        let read = ServiceSpec::parse(&text).unwrap();
        assert_eq!(read.options, spec.options);
        assert_eq!(read.hardware, spec.hardware);
        assert_eq!(read.to_text().unwrap(), text);
    }
}

#[test]
fn the_settings_of_version_6_are_frozen() {
    let mut application = spec(
        "compose = true, hostnames = ['example.org', '*.example.org'], shared-ports = [8080]",
        "{ listen = '0.0.0.0:80', guest-port = 3000 }, { listen = '0.0.0.0:8080', guest-port = 3000 }",
    );
    application.service.probe = Some(appliance_probe());
    let specs = [application, spec("durability = 'sync', lan-mac = '02:5a:31:0c:77:e4'", "")];
    assert_settings("definition-settings-6", &specs);
}

#[test]
fn the_settings_of_version_7_are_frozen() {
    let mut application = spec("durability = 'sync', compose = true, lan-mac = '02:5a:31:0c:77:e4'", "");
    application.service.probe = Some(appliance_probe());
    assert_settings("definition-settings-7", &[spec("durability = 'disk'", ""), application]);
}

#[test]
fn the_compared_election_rules_are_frozen() {
    let rows = [Election::Priority, Election::Newest].map(|election| {
        let mut spec = spec("", "");
        spec.service.election = election;
        let (_, value) = spec.resolve().agreed().into_iter().find(|(name, _)| name == "election").unwrap();
        value.into_bytes()
    });
    frozen::assert_bytes("compared-election", &rows);
}
