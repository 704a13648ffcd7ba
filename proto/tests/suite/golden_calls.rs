//! The frozen encodings of the calls since wire version 5, and of their replies.
//!
//! Fields of the same type have different values, so that exchanging them changes the bytes.

use std::num::NonZeroU16;

use sustain_proto::wire::{
    AnyRequest, BranchReport, Call, Cursor, Hardware, HealthReport, Lane, Lifecycle, PendingRestart,
    PowerState, Readiness, Reply, Resolution, RunRecord, SharedPin, SnapshotSummary, View,
};
use sustain_proto::{
    CapabilityReport, CapabilitySet, FRAME_HEADER_BYTES, Held, NodeId, PinName, SnapshotId, StoreFormat,
    Term, TermOrigin, decode_frame, encode_frame,
};

use crate::frozen;

const BYTES_MAX: usize = Lane::Control.frame_bytes_max();
const CURSOR: Cursor = Cursor { incarnation: 300, changes: 2 };
const ID: SnapshotId = SnapshotId::from_bytes([0x33; 32]);

fn term(counter: u64) -> Term {
    Term { counter, node: NodeId::from_bytes([0x11; 32]), nonce: 300 }
}

fn held(seq: u64) -> Held {
    Held { term: term(3), seq }
}

fn summary() -> SnapshotSummary {
    SnapshotSummary { id: ID, term: term(3), origin: None, seq: 42, durable: false, whole: true }
}

fn run() -> RunRecord {
    RunRecord {
        term: term(3),
        origin: Some(TermOrigin { parent: term(2), seq: 10 }),
        traffic_seq: 11,
        observed_seq: Some(12),
        durable_seq: 13,
        retained_seq: 14,
        settled_seq: 15,
        pinned_seq: 16,
        failed_seq: 17,
        defeat: Some((18, term(4))),
    }
}

fn full_view() -> View {
    let readiness = Readiness {
        obstacle: Some("obstacle".to_owned()),
        problem: Some("problem".to_owned()),
        definition: vec![("name".to_owned(), "value".to_owned())],
        health_report: HealthReport { conditions: 20, pause_us: Some(21), snapshot_ms: 22, interval_ms: 23 },
        priority: Some(24),
        loaded_seq: 25,
        ..Readiness::default()
    };
    let hardware = Hardware {
        memory_bytes: 1 << 30,
        cpus: 2,
        cpu: "max".to_owned(),
        machine: "q35".to_owned(),
        disk_bytes: Some(1 << 40),
        uses_kvm: Some(true),
    };
    let lifecycle = Lifecycle {
        hardware: Some(hardware),
        restart: Some(PendingRestart { term: term(5), id: 26, force: true }),
        failed: Some((27, "failed".to_owned())),
        cannot_resume: Some(held(28)),
        pins: vec![SharedPin { snapshot: held(29), is_released: false, is_held: true }],
        pins_proof: [0x44; 32],
        ..Lifecycle::default()
    };
    let (runs, primary, tips) = (vec![run()], Some(term(6)), vec![summary()]);
    View { cursor: CURSOR, runs, primary, tips, readiness, lifecycle, ..View::default() }
}

/// A view for each power state. No two flags are set in the same views.
fn small_views() -> impl Iterator<Item = View> {
    use PowerState::{Restarting, RollingBack, Running, Starting, Stopped, Stopping};
    [Running, Stopped, Stopping, Starting, Restarting, RollingBack].into_iter().zip(0..).map(
        |(power, bit)| {
            let (mut view, flag) = (View::default(), |number: u8| (number >> bit) & 1 == 1);
            let View { readiness, lifecycle, .. } = &mut view;
            (readiness.is_full, readiness.is_hot, readiness.stays_cold) = (flag(1), flag(2), flag(3));
            (lifecycle.is_primary, lifecycle.cannot_run, lifecycle.is_sync) = (flag(4), flag(5), flag(6));
            lifecycle.power = Some(power);
            View { backs_primary: flag(7), has_waiting_client: flag(8), ..view }
        },
    )
}

#[test]
fn calls_are_frozen() {
    let guest_port = NonZeroU16::new(443).unwrap();
    let report =
        BranchReport { term: term(3), attempt: 5, has_majority: true, priority: 7, runs: vec![run()] };
    let calls = [
        Call::View(CURSOR),
        Call::Arbitrate(report),
        Call::Resolve { keep: held(42), force: true },
        Call::Probe { guest_port },
        Call::Control(b"sealed".to_vec()),
        Call::Describe,
        Call::StoreFormat(StoreFormat::V2),
        Call::Log,
        Call::Tunnel { id: 300 },
        Call::Client { guest_port, address: "203.0.113.9:7".parse().unwrap() },
        Call::Client { guest_port, address: "[2001:db8::9]:7".parse().unwrap() },
    ];
    let mut requests = vec![AnyRequest::Definitions(b"message".to_vec())];
    requests.extend(calls.map(|call| AnyRequest::Call("mail".parse().unwrap(), call)));
    let decode = |frame: &[u8]| AnyRequest::decode(&frame[FRAME_HEADER_BYTES..], BYTES_MAX).unwrap();
    frozen::assert_values("call", &requests, |request| request.encode().unwrap(), decode);
}

#[test]
fn replies_are_frozen() {
    let pinned = vec![(PinName::new("kept").unwrap(), ID)];
    let mut replies = vec![
        Reply::NoService,
        Reply::Refused("no".to_owned()),
        Reply::Busy("later".to_owned()),
        Reply::View(Box::new(full_view())),
        Reply::Verdict(Some(term(3))),
        Reply::Resolved(Box::new(Resolution { term: term(4), restored: Some(summary()), pinned })),
        Reply::Control(b"sealed".to_vec()),
        Reply::Description { wall_ms: 1_767_225_600_000, version: "1.2.3".to_owned() },
        Reply::StoreFormat(StoreFormat::V1),
        Reply::NewStore,
    ];
    replies.splice(..0, small_views().map(|view| Reply::View(Box::new(view))));
    let decode = |frame: &[u8]| decode_frame(&frame[FRAME_HEADER_BYTES..], BYTES_MAX).unwrap();
    frozen::assert_values("call-reply", &replies, |reply| encode_frame(reply, BYTES_MAX).unwrap(), decode);
}

#[test]
fn the_exchange_of_log_formats_is_frozen() {
    let request = AnyRequest::Call("upgrade".parse().unwrap(), Call::LogFormat(2));
    let frames = [request.encode().unwrap(), encode_frame(&Reply::LogFormat(2), BYTES_MAX).unwrap()];
    frozen::assert_bytes("log-format", &frames);
}

#[test]
fn the_exchange_of_capabilities_is_frozen() {
    let report = CapabilityReport::new(CapabilitySet::all(), CapabilitySet::default());
    let request = AnyRequest::Call("upgrade".parse().unwrap(), Call::Capabilities(report.clone()));
    let frames = [request.encode().unwrap(), encode_frame(&Reply::Capabilities(report), BYTES_MAX).unwrap()];
    let samples = frozen::samples("capabilities", &frames);
    let request = AnyRequest::decode(&samples[0][FRAME_HEADER_BYTES..], BYTES_MAX).unwrap();
    assert!(matches!(request, AnyRequest::Call(_, Call::Capabilities(_))));
    assert_eq!(request.encode().unwrap(), samples[0]);
    let reply: Reply = decode_frame(&samples[1][FRAME_HEADER_BYTES..], BYTES_MAX).unwrap();
    assert!(matches!(reply, Reply::Capabilities(_)));
}

#[test]
fn the_request_for_a_cpu_model_is_frozen() {
    let request = AnyRequest::Call("web".parse().unwrap(), Call::CpuModel { is_emulated: true });
    let reply = Reply::CpuModel("common-intel-6.85.4-1ff".to_owned());
    frozen::assert_bytes("cpu-model", &[request.encode().unwrap(), encode_frame(&reply, BYTES_MAX).unwrap()]);
}

#[test]
fn the_question_about_a_host_is_frozen() {
    let request = AnyRequest::Call("hosting".parse().unwrap(), Call::Hosting(vec![1]));
    let reply = encode_frame(&Reply::Hosting(vec![2]), BYTES_MAX).unwrap();
    frozen::assert_bytes("hosting", &[request.encode().unwrap(), reply]);
}

#[test]
fn the_calls_of_version_8_are_frozen() {
    let part = sustain_proto::InputPart { ticket: u64::MAX, offset: 1 << 40, bytes: 300 };
    let calls = [Call::AnnotatedView(CURSOR), Call::Input(part)];
    let requests = calls.map(|call| AnyRequest::Call("mail".parse().unwrap(), call));
    let decode = |frame: &[u8]| AnyRequest::decode(&frame[FRAME_HEADER_BYTES..], BYTES_MAX).unwrap();
    frozen::assert_values("call-8", &requests, |request| request.encode().unwrap(), decode);
    assert!(requests.iter().all(|request| request.since() == 8));

    let replies = [Reply::AnnotatedView(Box::new(full_view()), b"{}".to_vec()), Reply::LogEnd(term(3), 200)];
    let decode = |frame: &[u8]| decode_frame(&frame[FRAME_HEADER_BYTES..], BYTES_MAX).unwrap();
    frozen::assert_values("call-reply-8", &replies, |reply| encode_frame(reply, BYTES_MAX).unwrap(), decode);
}

#[test]
fn a_node_of_release_0_4_is_told_to_enable_all_that_it_has() {
    let report = serde_json::json!(CapabilityReport::new(CapabilitySet::all(), CapabilitySet::baseline()));
    let name = |name: &serde_json::Value| name.as_str().unwrap().as_bytes().to_vec();
    let names: Vec<_> = report["enabled"].as_array().unwrap().iter().map(name).collect();
    frozen::assert_bytes("capability-7", &names[9..13]);
    frozen::assert_bytes("capability-8", &names[13..]);
}

#[test]
fn the_calls_of_version_9_are_frozen() {
    let requests = [AnyRequest::Call("mail".parse().unwrap(), Call::Leaving)];
    let decode = |frame: &[u8]| AnyRequest::decode(&frame[FRAME_HEADER_BYTES..], BYTES_MAX).unwrap();
    frozen::assert_values("call-9", &requests, |request| request.encode().unwrap(), decode);
    assert!(requests.iter().all(|request| request.since() == 9));
}
