//! Fuzzing hooks for the registry's messages and for recovery files.

use std::sync::Arc;

use sustain_proto::NodeId;
use sustain_proto::checked_text::format_checked;
use sustain_store::{Secret, Secrets};

use super::logic::authority::{Credentials, Signer, check};
use super::logic::fact::ServiceId;
use super::logic::ledger::{Ledger, merge};
use super::logic::message::{self, Cursor, FORMAT, Request, Response};
use super::logic::revise::{Author, Edit, Facts};
use super::logic::view::View;
use super::recovery_file::{RecoveryFile, lines};

fn signers() -> Vec<Signer> {
    Signer::all(Some(&Secrets::one(Secret::from_bytes([1; 32]))))
}

fn store(ledger: &mut Ledger, facts: Facts) {
    for fact in facts {
        let (name, id) = (fact.revision().name.clone(), fact.revision().id);
        let heads = merge(ledger.heads(&name, id), &[fact]);
        ledger.set(&name, id, heads);
    }
}

/// A request or a response. Facts are signed again, so that changed ones are also merged, interpreted and edited.
pub fn messages(bytes: &[u8]) {
    if let Ok(request) = sustain_proto::decode::<Request>(FORMAT, bytes) {
        assert!(sustain_proto::encode(FORMAT, &request).is_ok());
    }
    let Ok(Response::Facts { facts, .. }) = sustain_proto::decode(FORMAT, bytes) else { return };
    let (signers, mut ledger, secret) = (signers(), Ledger::default(), Secret::from_bytes([2; 32]));
    let signed = facts
        .iter()
        .filter_map(|it| signers.first()?.sign(it.revision.clone(), std::slice::from_ref(&secret)).ok());
    store(&mut ledger, signed.map(Arc::new).collect());
    let Some(fact) = facts.into_iter().next() else { return };
    let name = &fact.revision.name.clone();
    let view = &ledger.namesakes(name).map(|it| View::of(it, &signers)).unwrap_or_default();
    let author = Author {
        node: NodeId::from_bytes([3; 32]),
        now_ms: u64::MAX,
        signers: &signers,
        ledger: &ledger,
        name,
        view,
    };
    // These must not panic; the results are irrelevant.
    let _ = check(fact);
    let _ = author.add_key(secret);
    let _ = view.definition.as_ref().map(|it| author.edit(&it.target(), &Edit::Purge, true));
}

/// Valid inputs of [`messages`].
#[must_use]
pub fn message_seeds() -> Vec<Vec<u8>> {
    let Ok(name) = &"mail".parse() else { return Vec::new() };
    let (signers, mut ledger, view) = (signers(), Ledger::default(), &View::default());
    let author = Author {
        node: NodeId::from_bytes([3; 32]),
        now_ms: 1,
        signers: &signers,
        ledger: &ledger,
        name,
        view,
    };
    let created = author.create(ServiceId(1), "memory = 1".to_owned(), Secret::from_bytes([2; 32]));
    store(&mut ledger, created.unwrap_or_default());
    let changes = message::changes(&ledger, 1, (Cursor::default(), [0; 32]), Credentials::of(&signers));
    let seeds = [
        sustain_proto::encode(FORMAT, &Request::Get(changes.hashes.clone())),
        sustain_proto::encode(FORMAT, &message::facts(&ledger, &changes.hashes)),
        sustain_proto::encode(FORMAT, &Response::Changes(changes)),
    ];
    seeds.into_iter().flatten().collect()
}

/// A recovery file, and the document inside one.
pub fn recovery_file(bytes: &[u8]) {
    let wrapped = format_checked(super::recovery_file::TITLE, lines(bytes));
    for text in [&*String::from_utf8_lossy(bytes), &wrapped] {
        let Ok(file) = RecoveryFile::parse(text) else { continue };
        assert!(file.format().is_ok_and(|again| RecoveryFile::parse(&again).is_ok()));
    }
}
