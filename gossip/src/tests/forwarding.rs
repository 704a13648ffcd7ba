//! Forwarding of client connections.

use std::num::NonZeroU16;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

use super::harness::{self, ECHO_PORT, TIMEOUT, service_name};
use crate::{ErrorKind, Tuning, limits};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_direction_carries_bytes_and_closes_independently() {
    let nodes = harness::start(2, &Tuning::default()).await;
    let mut stream = nodes[0].cluster.forward(nodes[1].id(), service_name("echo"), ECHO_PORT).await.unwrap();
    stream.write_all(b"hello").await.unwrap();
    let mut answer = [0; 5];
    stream.read_exact(&mut answer).await.unwrap();
    assert_eq!(&answer, b"hello", "the echo arrives while the stream is open");
    stream.shutdown().await.unwrap();
    let mut rest = String::new();
    stream.read_to_string(&mut rest).await.unwrap();
    assert_eq!(rest, "5 bytes", "the other direction is still open");
    harness::stop(&nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_transfers_run_in_both_directions_at_once() {
    let nodes = harness::start(2, &Tuning::default()).await;
    let stream = nodes[0].cluster.forward(nodes[1].id(), service_name("echo"), ECHO_PORT).await.unwrap();
    let sent = harness::noise(1, 6 << 20);
    let (mut read, mut write) = tokio::io::split(stream);
    let writing = async {
        write.write_all(&sent).await.unwrap();
        write.shutdown().await.unwrap();
    };
    let mut came = Vec::new();
    let reading = async { read.read_to_end(&mut came).await.unwrap() };
    tokio::join!(writing, reading);
    let tail = format!("{} bytes", sent.len());
    assert!(came.strip_suffix(tail.as_bytes()) == Some(&sent[..]));
    harness::stop(&nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_refusal_has_a_reason_and_a_broken_stream_is_an_error() {
    let nodes = harness::start(2, &Tuning::default()).await;
    let error = nodes[0].cluster.forward(nodes[1].id(), service_name("shop"), ECHO_PORT).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Refused);
    assert!(error.to_string().contains("shop does not run here"), "{error}");
    let error =
        nodes[0].cluster.forward(nodes[1].id(), service_name("echo"), NonZeroU16::MIN).await.unwrap_err();
    assert!(error.to_string().contains("echo has no port 1"), "{error}");

    let mut stream = nodes[0].cluster.forward(nodes[1].id(), service_name("echo"), ECHO_PORT).await.unwrap();
    stream.write_all(b"hello").await.unwrap();
    stream.read_exact(&mut [0; 5]).await.unwrap();
    nodes[1].cluster.shutdown().await;
    let mut rest = Vec::new();
    stream.read_to_end(&mut rest).await.unwrap_err();
    let error = nodes[0].cluster.forward(nodes[1].id(), service_name("echo"), ECHO_PORT).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unreachable);
    harness::stop(&nodes).await;
}

/// A client that writes to the echo service without reading stalls its stream in both directions.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hundred_stalled_streams_do_not_block_another() {
    let nodes = harness::start(2, &Tuning::default()).await;
    let open = || nodes[0].cluster.forward(nodes[1].id(), service_name("echo"), ECHO_PORT);
    let windows = vec![7; 2 * limits::FORWARD_STREAM_WINDOW_BYTES as usize];
    let mut stalled = Vec::new();
    for _ in 0..100 {
        let mut stream = open().await.unwrap();
        // Credit is returned in steps, so the last part of the windows may stay unused.
        timeout(TIMEOUT, stream.write_all(&windows[..windows.len() / 8 * 7])).await.unwrap().unwrap();
        stalled.push(stream);
    }
    let more = timeout(Duration::from_millis(200), stalled[0].write_all(&windows)).await;
    assert!(more.is_err(), "a stalled stream buffers more than its windows");
    let mut stream = open().await.unwrap();
    stream.write_u8(42).await.unwrap();
    assert_eq!(timeout(TIMEOUT, stream.read_u8()).await.unwrap().unwrap(), 42);
    harness::stop(&nodes).await;
}

/// The bytes are what 1 Gbit/s has in transit at a round trip of 40 ms.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_log_has_a_wide_window_and_leaves_the_connection_of_clients_open() {
    let nodes = harness::start(2, &Tuning::default()).await;
    let mut client = nodes[0].cluster.forward(nodes[1].id(), service_name("echo"), ECHO_PORT).await.unwrap();
    let mut log = nodes[0].cluster.open_log(nodes[1].id(), service_name("echo")).await.unwrap();
    timeout(TIMEOUT, log.write_all(&vec![0; 5_000_000])).await.unwrap().unwrap();
    client.write_u8(7).await.unwrap();
    assert_eq!(client.read_u8().await.unwrap(), 7);
    harness::stop(&nodes).await;
}
