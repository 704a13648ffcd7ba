//! Clients that violate the protocol are disconnected, while the same server process keeps serving the others.

use std::io::{Read, Write};
use std::os::unix::net::UnixStream;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::client::{Client, READ, WRITE};
use crate::support::{Fixture, MIB};

/// Sends bytes and waits until the server has closed the connection.
fn assert_disconnected(mut stream: UnixStream, bytes: &[u8]) {
    stream.set_read_timeout(Some(std::time::Duration::from_secs(20))).unwrap();
    // The server may close the connection before all bytes are sent.
    let _ = stream.write_all(bytes);
    let mut answer = Vec::new();
    match stream.read_to_end(&mut answer) {
        Ok(_) => {}
        Err(error) => assert_eq!(error.kind(), std::io::ErrorKind::ConnectionReset, "{error}"),
    }
}

fn memory_kib(pid: u32) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap();
    peak.trim().trim_end_matches(" kB").parse().unwrap()
}

#[test]
fn invalid_clients_do_not_affect_others() {
    let fixture = Fixture::new(4 * MIB);
    let mut witness = Client::connect(fixture.socket()).unwrap();
    // A client that has sent a request, as QEMU does at once, is evicted last.
    assert_eq!(witness.flush().unwrap(), 0);
    let connect = || UnixStream::connect(fixture.socket()).unwrap();
    let flags = 3_u32.to_be_bytes();

    assert_disconnected(connect(), &[0xff; 4]);
    assert_disconnected(connect(), &[&flags, [0; 16].as_slice()].concat());
    // An option of 4 GiB.
    assert_disconnected(connect(), &[&flags, b"IHAVEOPT\0\0\0\x07\xff\xff\xff\xff".as_slice()].concat());
    assert_disconnected(connect(), &[&flags, b"IHAVEOPT\0\0\0\x01\0\0\0\x01x".as_slice()].concat());
    // Too many options.
    assert_disconnected(
        connect(),
        &[&flags, b"IHAVEOPT\0\0\0\x03\0\0\0\0".repeat(5_000).as_slice()].concat(),
    );
    // An invalid request, and a write of 4 GiB.
    assert_disconnected(Client::connect(fixture.socket()).unwrap().stream, &[0x55; 28]);
    let mut client = Client::connect(fixture.socket()).unwrap();
    client.send(WRITE, 1, 0, u32::MAX).unwrap();
    assert_disconnected(client.stream, &[]);
    // A disconnect in the middle of a write.
    let mut client = Client::connect(fixture.socket()).unwrap();
    client.send(WRITE, 1, 0, 1 << 20).unwrap();
    client.stream.write_all(&[9; 4_096]).unwrap();
    drop(client);

    let mut random = StdRng::seed_from_u64(7);
    for _ in 0..200 {
        let mut stream = connect();
        let noise: Vec<u8> = (0..random.random_range(0..200)).map(|_| random.random::<u8>()).collect();
        let _ = stream.write_all(&flags).and_then(|()| stream.write_all(&noise));
    }
    // The incomplete write must not be visible.
    let original = std::fs::read(&fixture.image).unwrap();
    assert_eq!(witness.read(0, 4_096).unwrap().unwrap(), original[..4_096]);
    assert_eq!(witness.write(512, &[1; 512]).unwrap(), 0);
    let (pid, restarts) = fixture.disk.as_ref().unwrap().process();
    assert_eq!(restarts, 0, "the server was not restarted");
    let memory = memory_kib(pid.unwrap());
    println!("peak memory: {memory} KiB");
    assert!(memory < 40 << 10);
}

#[test]
fn requests_in_flight_share_bounded_memory() {
    let fixture = Fixture::new(64 * MIB);
    // Six clients request 32 MiB eight times each, without reading replies yet.
    let mut clients: Vec<Client> = (0..6).map(|_| Client::connect(fixture.socket()).unwrap()).collect();
    for client in &mut clients {
        for cookie in 0..8 {
            client.send(READ, cookie, 0, 32 << 20).unwrap();
        }
    }
    let expected = &std::fs::read(&fixture.image).unwrap()[..32 << 20];
    std::thread::scope(|scope| {
        for client in &mut clients {
            scope.spawn(|| {
                let mut data = vec![0; 32 << 20];
                for _ in 0..8 {
                    assert_eq!(client.reply().unwrap(), 0);
                    client.stream.read_exact(&mut data).unwrap();
                    assert!(data == expected);
                }
            });
        }
    });
    let (pid, restarts) = fixture.disk.as_ref().unwrap().process();
    let memory = memory_kib(pid.unwrap());
    println!("peak memory: {memory} KiB");
    assert!(restarts == 0 && memory < 110 << 10);
}

/// Regression: sixteen idle connections locked out all others, including a reconnecting QEMU.
#[test]
fn an_idle_connection_is_evicted_for_a_new_one() {
    let fixture = Fixture::new(MIB);
    let mut used = Client::connect(fixture.socket()).unwrap();
    assert_eq!(used.flush().unwrap(), 0);
    let mut idle: Vec<_> = (0..15).map(|_| Client::connect(fixture.socket()).unwrap()).collect();
    let mut late = Client::connect(fixture.socket()).unwrap();
    assert_eq!(late.flush().unwrap(), 0);
    let mut nothing = Vec::new();
    idle[0].stream.read_to_end(&mut nothing).unwrap();
    assert!(nothing.is_empty(), "the oldest unused connection is closed");
    assert_eq!((used.flush().unwrap(), idle[1].flush().unwrap(), late.flush().unwrap()), (0, 0, 0));
}

#[test]
fn more_connections_than_allowed_are_closed_while_all_are_busy() {
    let fixture = Fixture::new(MIB);
    let mut clients = Vec::new();
    // A client whose request the server has not read yet can still be evicted, so keep connecting until all are busy.
    crate::support::wait_for("rejected client", || match Client::connect(fixture.socket()) {
        Ok(mut client) => {
            // Start a write without sending its data.
            client.send(WRITE, 1, 0, 4_096).unwrap();
            clients.push(client);
            false
        }
        Err(_) => clients.len() >= 16,
    });
    drop(clients);
    crate::support::wait_for("free slot", || Client::connect(fixture.socket()).is_ok());
}

/// Regression: two 32 MiB write headers, or a client that read no replies, held all request memory and blocked the
/// guest's disk.
#[test]
fn clients_that_hold_all_shared_memory_do_not_block_a_guest() {
    let fixture = Fixture::new(64 * MIB);
    let mut held: Vec<Client> = (0..4).map(|_| Client::connect(fixture.socket()).unwrap()).collect();
    for client in &mut held[..2] {
        client.send(WRITE, 1, 0, 32 << 20).unwrap();
    }
    for client in &mut held[2..] {
        for cookie in 0..16 {
            client.send(READ, cookie, 0, 1 << 20).unwrap();
        }
    }
    let mut guest = Client::connect(fixture.socket()).unwrap();
    for _ in 0..20 {
        assert_eq!(guest.write(0, &[3; 1 << 20]).unwrap(), 0);
        assert!(guest.read(0, 2 << 20).unwrap().unwrap().starts_with(&[3; 1 << 20]));
    }
    drop(held);
    assert_eq!(fixture.disk.as_ref().unwrap().process().1, 0, "the server was not restarted");
}

#[test]
fn invalid_requests_get_error_replies() {
    let fixture = Fixture::new(MIB);
    let mut client = Client::connect(fixture.socket()).unwrap();
    assert_eq!(client.read(MIB, 1).unwrap(), Err(22));
    assert_eq!(client.read(u64::MAX - 1, 512).unwrap(), Err(22));
    assert_eq!(client.write(MIB - 256, &[1; 512]).unwrap(), 28);
    client.send(99, 1, 0, 0).unwrap();
    assert_eq!(client.reply().unwrap(), 22);
    // Block status was not negotiated.
    client.send(7, 1, 0, 512).unwrap();
    assert_eq!(client.reply().unwrap(), 22);
    assert_eq!(client.flush().unwrap(), 0);
    assert_eq!(client.read(0, 0).unwrap(), Ok(vec![]));
}
