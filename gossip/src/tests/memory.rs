//! The memory that one member can make a node hold, measured in a separate process.

use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quinn::{ClientConfig, Connection, Endpoint, RecvStream, SendStream, TransportConfig, VarInt};
use sustain_mesh::net::tls;
use sustain_proto::wire::{Lane, Request, Versions};
use sustain_proto::{FRAME_HEADER_BYTES, PackId, encode_frame, limits};

use super::harness::{self, TestNode};
use crate::Tuning;

const CHILD: &str = "SUSTAIN_GOSSIP_HOARDING_TEST";

/// The windows of the control and bulk lanes (4 and 16 MiB), unread answers, I/O buffers, and about 13 KiB for each
/// stream of the forward lane.
const GROWTH_MIB_MAX: u64 = 120;

/// A line of `/proc/self/status`, in MiB.
fn memory_mib(field: &str) -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find(|line| line.starts_with(field)).unwrap();
    line.split_whitespace().nth(1).unwrap().parse::<u64>().unwrap() >> 10
}

/// Connects with small buffers, so that the target rather than this side holds the data.
async fn connect(target: &TestNode, caller: &TestNode, lane: Lane) -> (Endpoint, Connection) {
    let endpoint = Endpoint::client("127.0.0.1:0".parse().unwrap()).unwrap();
    let crypto = tls::client(&caller.config.key, target.id(), lane, Versions::default()).unwrap();
    let mut config = ClientConfig::new(Arc::new(crypto));
    let mut transport = TransportConfig::default();
    transport.send_window(64 << 10).stream_receive_window(VarInt::from_u32(1 << 10));
    config.transport_config(Arc::new(transport));
    let connection =
        endpoint.connect_with(config, target.address(), tls::SERVER_NAME).unwrap().await.unwrap();
    (endpoint, connection)
}

/// Opens every allowed stream, and sends on each a maximum-size frame without its last byte.
async fn fill_streams(connection: &Connection, lane: Lane) -> Vec<SendStream> {
    let request = Request::HavePacks { ids: vec![PackId::from_bytes([7; 32])] };
    let mut frame = encode_frame(&request, lane.frame_bytes_max()).unwrap();
    let body = lane.frame_bytes_max() - FRAME_HEADER_BYTES - 64;
    frame[6..10].copy_from_slice(&u32::try_from(body).unwrap().to_le_bytes());
    frame.resize(FRAME_HEADER_BYTES + body - 1, 7);
    let frame = Arc::new(frame);
    let mut under_way = tokio::task::JoinSet::new();
    let timeout = Duration::from_millis(300);
    while let Ok(Ok((mut send, _))) = tokio::time::timeout(timeout, connection.open_bi()).await {
        let frame = frame.clone();
        under_way.spawn(async move {
            let _ = tokio::time::timeout(Duration::from_secs(2), send.write_all(&frame)).await;
            send
        });
    }
    under_way.join_all().await
}

/// Requests a complete pack on every allowed stream, and reads nothing.
async fn order(connection: &Connection, pack: PackId) -> Vec<RecvStream> {
    let request = Request::GetPack { id: pack, offset: 0, bytes: limits::PACK_BYTES_MAX };
    let frame = encode_frame(&request, Lane::Bulk.frame_bytes_max()).unwrap();
    let mut waiting = Vec::new();
    let timeout = Duration::from_millis(300);
    while let Ok(Ok((mut send, receive))) = tokio::time::timeout(timeout, connection.open_bi()).await {
        send.write_all(&frame).await.unwrap();
        waiting.push(receive);
    }
    tokio::time::sleep(timeout).await;
    waiting
}

#[expect(clippy::print_stderr, reason = "the child process reports its measurements on stderr")]
async fn hoard() {
    let nodes = harness::start(2, &Tuning::default()).await;
    let (target, caller) = (&nodes[0], &nodes[1]);
    let pushed = target.push("mail", &harness::noise(1, 12 << 20));
    let packs = target.store.manifest(pushed.snapshot).unwrap().0.packs;
    let pack = packs.iter().max_by_key(|pack| pack.bytes).unwrap();
    caller.cluster.shutdown().await;
    std::fs::write("/proc/self/clear_refs", "5").unwrap();
    let before = memory_mib("VmRSS");
    let begun = Instant::now();
    let (mut sent, mut asked) = (0, 0);
    // A new connection must free what the node held for the previous one.
    let mut held = Vec::new();
    for _ in 0..5 {
        for lane in Lane::ALL {
            let (endpoint, connection) = connect(target, caller, lane).await;
            let streams = fill_streams(&connection, lane).await;
            sent += streams.len();
            held.push((endpoint, connection, streams, Vec::new()));
        }
        let (endpoint, connection) = connect(target, caller, Lane::Bulk).await;
        let streams = order(&connection, pack.id).await;
        asked += streams.len();
        held.push((endpoint, connection, Vec::new(), streams));
    }
    let growth = memory_mib("VmHWM").saturating_sub(before);
    let seconds = begun.elapsed().as_secs_f64();
    eprintln!("{growth} MiB more than {before} MiB, by {sent} frames and {asked} answers in {seconds:.1} s");
    assert!(sent > 1_000 && asked >= 5 * 16, "{sent} and {asked}");
    assert!(growth < GROWTH_MIB_MAX, "{growth} MiB");
}

#[test]
fn unfinished_streams_of_a_member_use_bounded_memory() {
    if std::env::var_os(CHILD).is_some() {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
        return runtime.unwrap().block_on(hoard());
    }
    let name = "tests::memory::unfinished_streams_of_a_member_use_bounded_memory";
    let output = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", name, "--nocapture"])
        .env(CHILD, "1")
        .output()
        .unwrap();
    let text = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{text}");
    // Make sure that the child actually ran the test.
    assert!(text.contains("frames and"), "{text}");
}
