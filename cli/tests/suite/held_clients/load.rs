//! Many clients and stalled clients of a QEMU guest, at the primary and through a forwarding node.

use std::net::SocketAddr;
use std::process::Command;
use std::time::{Duration, Instant};

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::cluster::Cluster;
use crate::support::{Bench, guest};

const TIMEOUT: Duration = Duration::from_secs(60);

async fn echo(stream: &mut TcpStream) -> std::io::Result<()> {
    stream.write_u8(b'e').await?;
    assert_eq!(timeout(TIMEOUT, stream.read_u8()).await??, b'e');
    Ok(())
}

async fn connect(address: SocketAddr) -> std::io::Result<TcpStream> {
    let mut stream = TcpStream::connect(address).await?;
    let mut greeting = [0; 5];
    stream.read_exact(&mut greeting).await?;
    assert_eq!(&greeting, b"ready");
    echo(&mut stream).await?;
    Ok(stream)
}

/// Opens all connections at once, and keeps them open.
async fn burst(address: SocketAddr, count: usize) -> Vec<TcpStream> {
    let clients: JoinSet<_> = (0..count).map(|_| timeout(TIMEOUT, connect(address))).collect();
    let results = clients.join_all().await.into_iter().map(|result| result?);
    let (served, failed): (Vec<_>, Vec<_>) = results.partition(Result::is_ok);
    assert!(failed.is_empty(), "{} of {count} failed at {address}: {:?}", failed.len(), failed[0]);
    served.into_iter().flatten().collect()
}

/// The median time for a new client to connect and exchange a byte.
async fn latency(address: SocketAddr) -> Duration {
    let mut times = Vec::new();
    for _ in 0..21 {
        let started = Instant::now();
        burst(address, 1).await;
        times.push(started.elapsed());
    }
    times.sort();
    times[10]
}

fn proc_path(cluster: &Cluster, node: usize, name: &str) -> String {
    format!("/proc/{}/{name}", cluster.nodes[node].as_ref().unwrap().id())
}

fn descriptors(cluster: &Cluster) -> [usize; 2] {
    [0, 1].map(|node| std::fs::read_dir(proc_path(cluster, node, "fd")).unwrap().count())
}

fn memory_mib(cluster: &Cluster) -> [u64; 2] {
    [0, 1].map(|node| {
        let status = std::fs::read_to_string(proc_path(cluster, node, "status")).unwrap();
        let value = status.split_once("RssAnon:").unwrap().1.split_whitespace().next().unwrap();
        value.parse::<u64>().unwrap() >> 10
    })
}

/// Starts 100 downloads and 100 uploads, and returns when all buffers on their way are full.
async fn stall(address: SocketAddr) -> (Vec<TcpStream>, Vec<TcpStream>) {
    let (mut readers, writers) = (burst(address, 100).await, burst(address, 100).await);
    for reader in &mut readers {
        reader.write_u8(b'd').await.unwrap();
    }
    let upload = |mut writer: TcpStream| async move {
        while let Ok(written) = timeout(Duration::from_secs(3), writer.write(&[b's'; 16 << 10])).await {
            written.unwrap();
        }
        writer
    };
    let writers = writers.into_iter().map(upload).collect::<JoinSet<_>>().join_all().await;
    // The guest is busy until the downloads have filled their buffers.
    let started = Instant::now();
    while latency(address).await > Duration::from_millis(50) {
        assert!(started.elapsed() < 2 * TIMEOUT, "stalled clients slow down the others at {address}");
    }
    (readers, writers)
}

#[expect(clippy::print_stdout, reason = "the figures in docs/reference/connections.md are these")]
async fn load(node: u8) {
    let limit = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit }).unwrap();
    let bench = Bench::new();
    let directory = bench.path("guest");
    let build = concat!(env!("CARGO_MANIFEST_DIR"), "/../testdata/guest-load/build");
    assert!(Command::new(build).arg(guest()).arg(&directory).status().unwrap().success());
    // Only the first snapshot is taken, so that memory growth is due to the clients.
    let cluster =
        Cluster::start(2, &["--service", "load", "--interval", "1h", "--guest", directory.to_str().unwrap()]);
    assert_eq!(cluster.server(None), 0);
    let address = SocketAddr::from((cluster.address(node), 8080));
    let started = Instant::now();
    while !matches!(timeout(Duration::from_secs(1), connect(address)).await, Ok(Ok(_))) {
        assert!(started.elapsed() < 2 * TIMEOUT, "the guest did not boot\n{}", cluster.logs());
        sleep(Duration::from_millis(100)).await;
    }
    let (idle, open) = (memory_mib(&cluster), descriptors(&cluster));
    println!("node {node}, idle: latency {:?}, {idle:?} MiB", latency(address).await);

    let (mut readers, writers) = stall(address).await;
    println!("200 stalled: latency {:?}, {:?} MiB", latency(address).await, memory_mib(&cluster));

    let started = Instant::now();
    let mut clients = burst(address, 1_000).await;
    let loaded = memory_mib(&cluster);
    println!("1,000 more: served in {:?}, {loaded:?} MiB", started.elapsed());
    assert!(loaded[0] < idle[0] + 128 && loaded[1] < idle[1] + 128, "from {idle:?} to {loaded:?} MiB");
    for client in &mut clients {
        echo(client).await.unwrap();
    }
    // A paused download resumes, beyond what was buffered for it.
    timeout(TIMEOUT, readers[0].read_exact(&mut vec![0; 4 << 20])).await.unwrap().unwrap();

    writers.iter().for_each(|writer| writer.set_zero_linger().unwrap());
    drop((clients, readers, writers));
    cluster.wait("the release of all connections", || {
        descriptors(&cluster).into_iter().zip(open).all(|(now, before)| now < before + 50).then_some(())
    });
}

#[tokio::test]
#[ignore = "loads a guest for up to a minute; make test-vm runs it"]
async fn guest_serves_1000_clients_beside_stalled_ones_at_the_primary() {
    load(0).await;
}

#[tokio::test]
#[ignore = "loads a guest for up to a minute; make test-vm runs it"]
async fn guest_serves_1000_clients_beside_stalled_ones_through_a_standby() {
    load(1).await;
}
