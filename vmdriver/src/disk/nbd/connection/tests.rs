//! Clients that stall in a request or a reply, and writes that the node delays.

use std::fs::File;
use std::sync::Weak;

use sustain_proto::DiskChange;

use super::*;
use crate::disk::nbd::slots::Slots;
use crate::disk::storage::base::Base;
use crate::disk::storage::stack::Stack;
use crate::disk::stream::client::HoldClient;
use crate::disk::stream::server;
use crate::spec::{OutputHold, SharedHold};
use crate::sys::label::Label;

const BYTES: u64 = 1 << 20;
const READ: u16 = 0;
const WRITE: u16 = 1;
const FLUSH: u16 = 3;

fn request(command: u16, bytes: u32) -> Vec<u8> {
    let mut head = 0x2560_9513_u32.to_be_bytes().to_vec();
    head.extend([0, 0]);
    head.extend(command.to_be_bytes());
    head.extend([0; 16]);
    head.extend(bytes.to_be_bytes());
    head
}

/// Serves one scripted client and returns the server's result.
fn serve(timeout: Timeouts, client: impl FnOnce(UnixStream) + Send + 'static) -> io::Result<()> {
    serve_with(None, timeout, client)
}

fn serve_with(
    throttle: Option<Arc<Throttle>>,
    timeout: Timeouts,
    client: impl FnOnce(UnixStream) + Send + 'static,
) -> io::Result<()> {
    let dir = tempfile::tempdir().unwrap();
    let image = dir.path().join("image");
    File::create(&image).unwrap().set_len(BYTES).unwrap();
    Stack::create(dir.path(), BYTES).unwrap();
    let base = Base::Image { file: File::open(&image).unwrap(), bytes: BYTES, map: Arc::default() };
    let mut volume = Volume::new(BYTES, Stack::open(dir.path(), BYTES).unwrap(), base, false);
    let _node = throttle
        .map(|hold| server::serve(dir.path(), Label::NO_VM, SharedHold(hold), Arc::default()).unwrap());
    volume.hold = HoldClient::find(dir.path(), 1).unwrap();
    let (ours, mut theirs) = UnixStream::pair().unwrap();
    let slot = Slots::new(1).take(&ours).unwrap();
    let client = std::thread::spawn(move || {
        let mut greeting = [0; 18];
        theirs.read_exact(&mut greeting).unwrap();
        theirs.write_all(&3_u32.to_be_bytes()).unwrap();
        theirs.write_all(b"IHAVEOPT\0\0\0\x01\0\0\0\x05disk0").unwrap();
        theirs.read_exact(&mut [0; 10]).unwrap();
        client(theirs);
    });
    let ended = run(ours, &Arc::new(volume), &Budget::shared(), &slot, timeout);
    client.join().unwrap();
    ended
}

const SHORT: Duration = Duration::from_millis(50);
const LONG: Duration = Duration::from_secs(600);

/// Regression: two 32 MiB write headers without data held the entire budget and blocked the guest's disk.
#[test]
fn an_incomplete_request_times_out() {
    for sent in [request(WRITE, 65_536), request(WRITE, 65_536)[..9].to_vec()] {
        let ended = serve(Timeouts { payload: SHORT, reply: LONG }, move |mut client| {
            client.write_all(&sent).unwrap();
            // Block until the server closes the connection.
            let _ = client.read(&mut [0]);
        });
        assert_eq!(ended.unwrap_err().kind(), io::ErrorKind::TimedOut);
    }
}

/// An occasional byte does not extend the timeout.
#[test]
fn a_request_that_trickles_in_times_out() {
    let ended = serve(Timeouts { payload: SHORT, reply: LONG }, |mut client| {
        client.write_all(&request(WRITE, 65_536)).unwrap();
        while client.write_all(&[0]).is_ok() {
            std::thread::sleep(Duration::from_millis(1));
        }
    });
    assert_eq!(ended.unwrap_err().kind(), io::ErrorKind::TimedOut);
}

#[test]
fn the_timeout_does_not_apply_between_requests() {
    let ended = serve(Timeouts { payload: SHORT, reply: LONG }, |mut client| {
        for _ in 0..2 {
            std::thread::sleep(3 * SHORT);
            client.write_all(&request(READ, 512)).unwrap();
            client.read_exact(&mut [0; 16 + 512]).unwrap();
        }
    });
    ended.unwrap();
}

#[test]
fn a_client_that_reads_no_replies_times_out() {
    let ended = serve(Timeouts { payload: LONG, reply: SHORT }, |mut client| {
        for _ in 0..4 {
            client.write_all(&request(READ, BYTES as u32)).unwrap();
        }
        // Wait for the server to close the connection, without reading.
        let mut descriptors = [rustix::event::PollFd::new(&client, rustix::event::PollFlags::HUP)];
        rustix::event::poll(&mut descriptors, None).unwrap();
    });
    // Only termination matters; the reader may see a clean close.
    drop(ended);
}

/// A node that admits no write while the lock is held.
#[derive(Debug, Default)]
struct Throttle(Mutex<()>);

impl OutputHold for Throttle {
    fn ticket(&self) -> u64 {
        0
    }

    fn released(&self) -> u64 {
        0
    }

    fn watch(&self, _: Weak<dyn Fn() + Send + Sync>) {}

    fn admit(&self, _: DiskChange) -> u64 {
        drop(self.0.lock());
        u64::MAX
    }
}

/// Regression: eight throttled writes occupied all workers, and four large ones all memory.
#[test]
fn reads_and_flushes_pass_throttled_writes() {
    const WRITES: usize = 16;
    let throttle = Arc::new(Throttle::default());
    let ended =
        serve_with(Some(throttle.clone()), Timeouts { payload: LONG, reply: LONG }, move |mut client| {
            client.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
            client.set_write_timeout(Some(Duration::from_secs(30))).unwrap();
            let held = throttle.0.lock();
            for _ in 0..WRITES {
                client.write_all(&[request(WRITE, BYTES as u32), vec![1; BYTES as usize]].concat()).unwrap();
            }
            client.write_all(&request(READ, 512)).unwrap();
            let mut reply = [1; 16 + 512];
            client.read_exact(&mut reply).unwrap();
            assert_eq!(reply[16..], [0; 512]);
            client.write_all(&request(FLUSH, 0)).unwrap();
            client.read_exact(&mut [0; 16]).unwrap();
            drop(held);
            client.read_exact(&mut [0; 16 * WRITES]).unwrap();
        });
    ended.unwrap();
}
