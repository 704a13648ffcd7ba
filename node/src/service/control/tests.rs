//! The frozen encodings of operators' requests: the keys, the envelope, and the JSON inside it.

use std::fmt::Debug;

use serde::Serialize;
use serde::de::DeserializeOwned;
use sustain_failover::operation::{Goal, Shutdown, Update};
use sustain_proto::wire::{Hardware, SharedPin};
use sustain_proto::{Held, NodeId, PinName, SnapshotId, Term};
use sustain_store::{KeySource, Secret, Store, StoreOptions};

use super::envelope::{ControlServer, Exchange, Note, Rejection, Topic};
use crate::failure::Failure;
use crate::frozen;
use crate::service::access::protocol::{AccessReply, AccessRequest, ConsolePart, Data, ExecOutput};
use crate::service::jobs::shared_pins::{pin_name, proof};
use crate::service::types::requests::{Chosen, Freed, Order, Outcome, Progress, Request, Seed, Selector};

const KEY: [u8; 32] = [7; 32];
const TERM: Term = Term { counter: 3, node: NodeId::from_bytes([0x11; 32]), nonce: 300 };
const HELD: Held = Held { term: TERM, seq: 42 };

fn assert_json<T: Serialize + DeserializeOwned + Debug + PartialEq>(name: &str, values: &[T]) {
    let decode = |bytes: &[u8]| serde_json::from_slice(bytes).unwrap();
    frozen::assert_values(name, values, |value| serde_json::to_vec(value).unwrap(), decode);
}

fn failure() -> Failure {
    Failure::new(2, "refused").with_hint("wait")
}

#[test]
fn the_keys_of_requests_and_checkpoints_are_frozen() {
    let (dir, key) = (tempfile::tempdir().unwrap(), KeySource::Given([1; 32]));
    let store =
        Store::open(dir.path(), StoreOptions { key, create: true, ..StoreOptions::default() }).unwrap();
    let (service, secret) = ("mail".parse().unwrap(), Secret::from_bytes(KEY));
    store.share_keys(&service, std::slice::from_ref(&secret), Some(secret.id()));
    frozen::assert_bytes("control-key", &[store.control_key(&service).unwrap().to_vec()]);
    frozen::assert_bytes("checkpoint-secret", &[store.log_secret(secret.id()).unwrap().to_vec()]);
}

#[test]
fn the_envelope_is_frozen() {
    let request = |topic, payload: &[u8]| Exchange::request(&KEY, (TERM, 5), [9; 16], topic, payload);
    let accept = |bytes: &[u8]| ControlServer::default().accept(6, Some(KEY), Some(TERM), bytes).unwrap();
    frozen::assert_values(
        "control-request",
        &[Topic::Lifecycle, Topic::Access].map(|topic| (topic, b"request".to_vec())),
        |(topic, payload)| request(*topic, payload).1,
        |bytes| (accept(bytes).topic, accept(bytes).payload),
    );
    let exchange = || request(Topic::Access, b"request").0;
    let replies =
        [Ok(b"reply".to_vec()), Err(Rejection::Clock(300)), Err(Rejection::NoKey), Err(Rejection::OtherKey)];
    frozen::assert_values(
        "control-reply",
        &replies,
        |reply| reply.clone().map_or_else(Rejection::reply, |payload| exchange().reply(payload)),
        |bytes| exchange().read_reply(bytes),
    );
    assert!(Rejection::OtherTerm.reply().is_empty());
    assert_eq!(exchange().read_reply(&[]), Err(Rejection::OtherTerm));
}

#[test]
fn lifecycle_requests_are_frozen() {
    let hardware = Hardware {
        memory_bytes: 1 << 30,
        cpus: 2,
        cpu: "max".to_owned(),
        machine: "q35".to_owned(),
        disk_bytes: Some(1 << 40),
        uses_kvm: Some(true),
    };
    let run = |goal| Request::Run(Order { id: 300, goal, if_running: true, hardware: None });
    let requests = [
        Request::Choose(Selector { text: "kept".to_owned(), time_ms: Some(5) }),
        Request::Check(hardware),
        run(Goal::Stop(Shutdown::Clean { timeout_ms: 6 })),
        run(Goal::Start),
        run(Goal::Restart(Shutdown::Force)),
        run(Goal::RollBack { to: HELD, force: true, cold_boot: false }),
    ];
    assert_json("lifecycle-request", &requests);
    let outcome = Outcome {
        undone: None,
        running: true,
        changed: false,
        durable: true,
        enough_members: false,
        pinned: Some(PinName::new("kept").unwrap()),
        cold_boot: true,
    };
    let chosen = Chosen { snapshot: SnapshotId::from_bytes([0x33; 32]), position: HELD, time_ms: 5 };
    let responses = [
        Err(failure()),
        Ok(Progress::Chosen(chosen)),
        Ok(Progress::Busy("later".to_owned())),
        Ok(Progress::Pending),
        Ok(Progress::Fits),
        Ok(Progress::Done(outcome)),
    ];
    assert_json("lifecycle-response", &responses);
}

#[test]
fn the_pins_of_rollbacks_are_frozen() {
    let pin = SharedPin { snapshot: HELD, is_released: true, is_held: false };
    frozen::assert_bytes("rollback-pins-proof", &[proof(&KEY, &[pin]).as_bytes().to_vec()]);
    assert_eq!(pin_name(HELD), PinName::new("before-rollback-42-0000012c").ok());
}

#[test]
fn the_report_of_pins_is_frozen() {
    let note = Note { from: TERM.node, payload: sustain_failover::pins::fuzzing::seed() };
    frozen::assert_bytes(
        "pin-report",
        &[note.seal(&KEY, NodeId::from_bytes([2; 32]), [9; 16]), note.payload],
    );
}

#[test]
fn access_requests_are_frozen() {
    let (session, bytes) = (300, || Data(vec![0xfb, 0xff]));
    let (command, environment) = (vec!["ls".to_owned()], vec![("TZ".to_owned(), "UTC".to_owned())]);
    let requests = [
        AccessRequest::ReadConsole { console: Some(2), offset: 3 },
        AccessRequest::Type { console: 2, bytes: bytes() },
        AccessRequest::Start { session, command, environment, timeout_ms: Some(4) },
        AccessRequest::Input { session, offset: 5, bytes: bytes(), is_last: true },
        AccessRequest::Output { session, offsets: [6, 7] },
        AccessRequest::End { session },
    ];
    assert_json("access-request", &requests);
    let part = ConsolePart { console: 2, node: "attic".to_owned(), offset: 3, bytes: bytes(), is_off: true };
    let output =
        |outcome| AccessReply::Output(ExecOutput { stdout: bytes(), stderr: Data::default(), outcome });
    let replies = [
        Err(failure()),
        Ok(AccessReply::Console(part)),
        Ok(AccessReply::Accepted(4)),
        Ok(output(Some(Ok(1)))),
        Ok(output(Some(Err(Failure::new(1, "lost"))))),
        Ok(AccessReply::Done),
        Ok(AccessReply::Unknown),
    ];
    assert_json("access-reply", &replies);
}

#[test]
fn lifecycle_requests_of_version_6_are_frozen() {
    let order = |goal| Order { id: 300, goal, if_running: false, hardware: None };
    let seed =
        |user_data| Seed { instance: u64::MAX, ssh_keys: vec!["ssh-ed25519 AAAA".to_owned()], user_data };
    let requests = [
        Request::RunWithSeed(order(Goal::Start), seed(Some(Data(vec![0xfb, 0xff])))),
        Request::RunWithSeed(order(Goal::Start), seed(None)),
        Request::Run(order(Goal::Update(Update {
            revision: u64::MAX,
            timeout_ms: 5,
            may_download: false,
            skips_probe: false,
            has_shares: false,
        }))),
        Request::Run(order(Goal::Reboot(Shutdown::Clean { timeout_ms: 6 }))),
    ];
    assert_json("lifecycle-request-6", &requests);
}

#[test]
fn lifecycle_requests_of_version_7_are_frozen() {
    let update =
        Update { revision: 4, timeout_ms: 5, may_download: true, skips_probe: true, has_shares: false };
    let order = Order { id: 300, goal: Goal::Update(update), if_running: false, hardware: None };
    assert_json("lifecycle-request-7", &[Request::Save, Request::Collect(7), Request::Run(order)]);
    let freed = Freed { snapshots_dropped: 1, bytes_freed: 2, bytes_rewritten: 3 };
    let responses = [Progress::Saving(None), Progress::Saving(Some(HELD)), Progress::Collected(freed)];
    assert_json("lifecycle-response-7", &responses.map(Ok::<_, Failure>));
}

#[test]
fn lifecycle_requests_of_version_9_are_frozen() {
    assert_json("lifecycle-request-9", &[Request::Sync(7)]);
    assert_json("lifecycle-response-9", &[Ok::<_, Failure>(Progress::Synced)]);
}

#[test]
fn the_outcome_of_an_undone_update_is_frozen() {
    let outcome = Outcome {
        undone: Some("unhealthy".to_owned()),
        running: true,
        changed: false,
        durable: true,
        enough_members: true,
        pinned: None,
        cold_boot: false,
    };
    assert_json("lifecycle-response-6", &[Ok::<_, Failure>(Progress::Done(outcome))]);
}

#[test]
fn an_upload_is_frozen() {
    let upload =
        AccessRequest::Upload { session: 300, command: vec!["cat".to_owned()], input_bytes: 1 << 40 };
    assert_json("access-request-6", &[upload]);
}

#[test]
fn the_requests_of_version_8_are_frozen() {
    let update =
        Update { revision: 4, timeout_ms: 5, may_download: false, skips_probe: false, has_shares: true };
    let order = Order { id: 300, goal: Goal::Update(update), if_running: false, hardware: None };
    assert_json("lifecycle-request-8", &[Request::Run(order)]);
    assert_json("access-request-8", &[AccessRequest::Ticket { session: 300 }]);
    assert_json("access-reply-8", &[Ok::<_, Failure>(AccessReply::Ticket(u64::MAX))]);
}
