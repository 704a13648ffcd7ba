//! Tests of the guest channel.

use serde_json::{Value, json};
use sustain_proto::{NodeId, Term};

use crate::channel::{Channel, ChannelOutput, ChannelView};
use crate::limits::{CHANNEL_ID_BYTES_MAX, CHANNEL_WAIT, CHANNEL_WAITING_MAX};
use crate::state::Role;

fn term() -> Term {
    Term { counter: 3, node: NodeId::from_bytes([7; 32]), nonce: 9 }
}

fn view() -> ChannelView {
    ChannelView {
        role: Role::Server,
        term: Some(term()),
        running_seq: Some(41),
        durable_seq: Some(39),
        level: 1,
        all_on_line_unix_ms: Some(1_000),
        taken_unix_ms: Some(2_000),
        taken_ago_ms: Some(300),
    }
}

/// Returns the lines sent to the guest, and the token of the snapshot to start.
fn split(outputs: Vec<ChannelOutput>) -> (Vec<Value>, Option<u64>) {
    let mut replies = Vec::new();
    let mut token = None;
    for output in outputs {
        match output {
            ChannelOutput::Say(line) => {
                assert!(!line.contains('\n'));
                replies.push(serde_json::from_str(&line).unwrap());
            }
            ChannelOutput::TakeSnapshot(found) => assert_eq!(token.replace(found), None),
        }
    }
    (replies, token)
}

fn ask(channel: &mut Channel, line: &str) -> (Vec<Value>, Option<u64>) {
    split(channel.line(0, line.as_bytes(), &view()))
}

fn token(channel: &mut Channel, line: &str) -> u64 {
    let (replies, token) = ask(channel, line);
    assert_eq!(replies, [] as [Value; 0]);
    token.unwrap()
}

#[test]
fn queries_are_answered_immediately() {
    let mut channel = Channel::default();
    let mut replies = |line: &str| {
        let (mut replies, token) = ask(&mut channel, line);
        assert_eq!((replies.len(), token), (1, None));
        replies.remove(0)
    };
    let term = term().to_string();
    let watermark = json!({
        "ask": "watermark", "term": term, "seq": 41, "durable_seq": 39, "level": 1, "lag": 2, "ago_ms": 300,
    });
    assert_eq!(replies(r#"{"ask":"watermark"}"#), watermark);
    let status = replies(r#"{"ask":"status","id":[1,"x"]}"#);
    assert_eq!(
        (&status["role"], &status["id"], &status["seq"]),
        (&json!("server"), &json!([1, "x"]), &json!(41))
    );
    assert_eq!(replies(r#"{"ask":"all-on-line"}"#), json!({ "ask": "all-on-line", "unix_ms": 1_000 }));
    let last = json!({ "ask": "last-snapshot", "seq": 41, "unix_ms": 2_000, "ago_ms": 300 });
    assert_eq!(replies(r#"{"ask":"last-snapshot"}"#), last);
}

#[test]
fn an_invalid_request_gets_an_error_with_its_id() {
    let mut channel = Channel::default();
    let long = format!(r#"{{"ask":"status","id":"{}"}}"#, "x".repeat(CHANNEL_ID_BYTES_MAX));
    for line in ["", "x", "[]", "7", r#"{"ask":"stat"#, &long] {
        let (replies, token) = ask(&mut channel, line);
        assert!(
            replies[0]["error"].is_string() && replies[0].get("id").is_none() && token.is_none(),
            "{line}"
        );
    }
    for line in [r#"{"id":5}"#, r#"{"ask":"reboot","id":5}"#, r#"{"ask":7,"id":5}"#] {
        let (replies, token) = ask(&mut channel, line);
        assert!(replies[0]["error"].is_string() && replies[0]["id"] == 5 && token.is_none(), "{line}");
    }
    assert_eq!(split(vec![Channel::line_too_long()]).0[0]["error"], "that line is too long");
}

#[test]
fn a_snapshot_in_progress_does_not_answer_a_later_request() {
    let mut channel = Channel::default();
    let first = token(&mut channel, r#"{"ask":"snapshot","id":1}"#);
    let second = token(&mut channel, r#"{"ask":"snapshot","id":2}"#);
    let (replies, _) = split(channel.taken(first, 42));
    assert_eq!(replies, [json!({ "ask": "snapshot", "seq": 42, "id": 1 })]);
    let (replies, _) = split(channel.taken(second, 43));
    assert_eq!(replies, [json!({ "ask": "snapshot", "seq": 43, "id": 2 })]);
    // A snapshot started for a later request covers the earlier ones.
    let _ = token(&mut channel, r#"{"ask":"snapshot","id":3}"#);
    let fourth = token(&mut channel, r#"{"ask":"snapshot","id":4}"#);
    assert_eq!(split(channel.taken(fourth, 44)).0.len(), 2);
    assert_eq!(channel.taken(fourth, 45), []);
}

#[test]
fn a_barrier_waits_until_its_snapshot_is_durable() {
    let mut channel = Channel::default();
    let first = token(&mut channel, r#"{"ask":"barrier","id":1}"#);
    assert_eq!(channel.durable(42), [], "durable, but taken before the request");
    assert_eq!(channel.taken(first, 43), []);
    assert_eq!(channel.durable(42), []);
    let (replies, _) = split(channel.durable(45));
    assert_eq!(replies, [json!({ "ask": "barrier", "seq": 43, "durable_seq": 45, "id": 1 })]);
    // The durability report may overtake the report that the snapshot was taken.
    let second = token(&mut channel, r#"{"ask":"barrier"}"#);
    assert_eq!(channel.durable(46), []);
    assert_eq!(
        split(channel.taken(second, 46)).0,
        [json!({ "ask": "barrier", "seq": 46, "durable_seq": 46 })]
    );
}

#[test]
fn failures_and_timeouts_are_reported() {
    let mut channel = Channel::default();
    let first = token(&mut channel, r#"{"ask":"barrier","id":1}"#);
    let (replies, _) = split(channel.not_taken(first, "the disk is full"));
    assert_eq!(
        (&replies[0]["id"], &replies[0]["error"]),
        (&json!(1), &json!("no snapshot was taken: the disk is full"))
    );
    let second = token(&mut channel, r#"{"ask":"barrier","id":2}"#);
    assert_eq!(channel.taken(second, 42), []);
    let wait_ms = u64::try_from(CHANNEL_WAIT.as_millis()).unwrap();
    assert_eq!(channel.tick(wait_ms - 1), []);
    let (replies, _) = split(channel.tick(wait_ms));
    assert!(
        replies[0]["error"].as_str().unwrap().contains("not durable") && replies[0]["seq"] == 42,
        "{replies:?}"
    );
    assert_eq!(channel.durable(42), [], "answered once");
}

#[test]
fn pending_requests_are_bounded() {
    let mut channel = Channel::default();
    for _ in 0..CHANNEL_WAITING_MAX {
        token(&mut channel, r#"{"ask":"snapshot"}"#);
    }
    let (replies, token) = ask(&mut channel, r#"{"ask":"snapshot","id":1}"#);
    assert!(replies[0]["error"].is_string() && replies[0]["id"] == 1 && token.is_none());
    // Requests that need no snapshot are still answered.
    assert_eq!(ask(&mut channel, r#"{"ask":"status"}"#).0[0]["role"], "server");
}

/// The guest was saved while waiting for a barrier, and resumes on another node. It is notified, repeats the request,
/// and learns that the restored state is also durable in the new term.
#[test]
fn a_barrier_can_be_repeated_after_a_restore() {
    let mut old = Channel::default();
    let lost = token(&mut old, r#"{"ask":"barrier","id":"a"}"#);
    let _ = old.taken(lost, 41);
    drop(old);
    let mut new = Channel::default();
    let (replies, _) = split(vec![Channel::restored(term(), 41)]);
    assert_eq!(replies, [json!({ "event": "restored", "term": term().to_string(), "seq": 41 })]);
    assert_eq!(new.durable(41), [], "no request is answered twice");
    let again = token(&mut new, r#"{"ask":"barrier","id":"a"}"#);
    assert_eq!(new.taken(again, 42), []);
    assert_eq!(split(new.durable(42)).0[0]["id"], "a");
}
