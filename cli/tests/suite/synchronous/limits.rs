//! Output and writes that exceed what the primary holds or logs.

use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use crate::counter::{Counter, SYNC, waits_for_quorum};

const STREAM_PORT: u16 = 9000;
/// More than the socket buffers and the proxy may take from a guest whose client receives nothing.
const BUFFERED_BYTES_MAX: u64 = 64 << 20;
/// How long a figure must stay the same to count as bounded.
const STEADY: Duration = Duration::from_secs(2);

/// Starts an endless stream from the guest, through the primary.
fn open_stream(counter: &Counter) -> TcpStream {
    counter.shell(&format!("setsid sh -c 'nc -l -p {STREAM_PORT} </dev/zero' </dev/null >/dev/null 2>&1 &"));
    counter.until("the stream", || {
        let mut stream = TcpStream::connect((counter.address(counter.primary() as u8), STREAM_PORT)).ok()?;
        stream.set_read_timeout(Some(counter.timeout)).unwrap();
        stream.write_all(b"\n").ok()?;
        stream.read_exact(&mut [0]).ok().map(|()| stream)
    })
}

/// Waits until a figure stops growing by more than `slack`, and returns it.
fn plateau(counter: &Counter, what: &str, slack: u64, get: impl Fn() -> u64) -> u64 {
    let mut last = (get(), Instant::now());
    counter.until(what, || {
        let value = get();
        if value > last.0 + slack {
            last = (value, Instant::now());
        }
        (last.1.elapsed() >= STEADY).then_some(value)
    })
}

fn heap_bytes(counter: &Counter, node: usize) -> u64 {
    let status =
        std::fs::read_to_string(format!("/proc/{}/status", counter.nodes[node].as_ref().unwrap().id()));
    let status = status.unwrap();
    let kib = status.lines().find_map(|line| line.strip_prefix("RssAnon:")?.trim().strip_suffix(" kB"));
    kib.unwrap().parse::<u64>().unwrap() << 10
}

#[test]
#[ignore = "make test-sync runs it"]
fn guest_is_slowed_down_by_a_client_that_does_not_read_and_by_a_lost_quorum() {
    let mut counter =
        Counter::on_three_nodes(&[&SYNC[..], &["--forward", &STREAM_PORT.to_string()]].concat());
    counter.wait_for_voters(3);
    let (primary, standbys) = (counter.primary(), counter.standbys());
    let heap_before = heap_bytes(&counter, primary);
    let stream = open_stream(&counter);
    let sent = || counter.shell("cat /sys/class/net/eth0/statistics/tx_bytes").trim().parse().unwrap();
    let sent = plateau(&counter, "the guest to stop sending", 4_096, sent);
    assert!(sent < BUFFERED_BYTES_MAX, "the guest sent {sent} bytes that nobody read");
    drop(counter.load(&[0, 1, 2]));

    counter.kill_all(&standbys);
    // This is more than the buffers contain, so the end needs new output.
    let wanted = sent + (2 << 20);
    let reader = std::thread::spawn(move || io::copy(&mut stream.take(wanted), &mut io::sink()));
    counter.until("the reason", || waits_for_quorum(&counter.service(primary)).then_some(()));
    let held = || counter.service(primary)["log"]["held_bytes"].as_u64().unwrap();
    let held = plateau(&counter, "held output to stop growing", 0, held);
    assert!((1..BUFFERED_BYTES_MAX).contains(&held), "{held} bytes are held");
    let growth = heap_bytes(&counter, primary).saturating_sub(heap_before);
    assert!(growth < 2 * BUFFERED_BYTES_MAX, "the daemon grew by {growth} bytes");
    assert!(!reader.is_finished(), "the stream ended or continued without a quorum");

    counter.restart(standbys[0]);
    assert_eq!(reader.join().unwrap().unwrap(), wanted, "{}", counter.logs());
}

#[test]
#[ignore = "make test-sync runs it"]
fn guest_keeps_a_bulk_write_that_the_log_cannot_take() {
    // Without periodic snapshots, only the response can cause the write to be committed.
    let mut counter = Counter::with_disk(&["--interval", "1h"]);
    counter.wait_for_voters(3);
    let snapshot = |counter: &Counter| counter.service(counter.primary())["running_seq"].as_u64();
    let before = snapshot(&counter);
    let sum = counter.shell("dd if=/dev/urandom bs=1M count=40 2>/dev/null | tee /data/bulk | md5sum");
    let counted = counter.read("/count");
    assert!(snapshot(&counter) > before, "the log took the whole write");
    counter.kill_primary();
    assert_eq!(counter.read("/peek"), counted);
    assert_eq!(counter.shell("sync; echo 3 > /proc/sys/vm/drop_caches; md5sum < /data/bulk"), sum);
}
