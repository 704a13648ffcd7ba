//! A client that connects to a forwarded port before the VM resumes. QEMU binds the ports at startup, so that they
//! are known when the guest runs; a node does not publish them earlier.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::time::{Duration, Instant};

use sustain_vmdriver::{QemuDriver, RestoreMode, SnapshotScope, VmDriver};

use crate::support::{Regions, ask, spec, wait_for_boot};

fn connect(address: SocketAddr) -> TcpStream {
    let started = Instant::now();
    loop {
        match TcpStream::connect(address) {
            Ok(stream) => return stream,
            Err(error) => assert!(started.elapsed() < Duration::from_secs(30), "{error}"),
        }
        std::thread::sleep(Duration::from_millis(5));
    }
}

#[test]
#[ignore = "long; make test-vm runs it"]
fn a_client_that_connects_before_the_resume_is_served_afterwards() {
    let dir = tempfile::tempdir().unwrap();
    let mut spec = spec("early");
    let mut vm = QemuDriver::new().start(&spec, &dir.path().join("first")).unwrap();
    let boot = wait_for_boot(&mut *vm);
    let mut regions = Regions::default();
    vm.snapshot(SnapshotScope::Whole, &mut regions).unwrap();
    vm.stop().unwrap();

    // A known port, on a loopback address where no other test can take it.
    let address = TcpListener::bind("127.77.0.1:0").unwrap().local_addr().unwrap();
    spec.forwards[0].host = address;
    let prepared =
        QemuDriver::new().prepare(&spec, &dir.path().join("second"), RestoreMode::AsSaved).unwrap();
    // QEMU starts while the memory is filled.
    regions.restore(prepared.target()).unwrap();
    let mut early = connect(address);
    early.write_all(b"GET /peek HTTP/1.1\r\nHost: guest\r\nConnection: close\r\n\r\n").unwrap();
    early.set_read_timeout(Some(Duration::from_millis(200))).unwrap();
    assert!(early.read(&mut [0; 1]).is_err(), "the guest cannot respond before it resumes");
    let mut vm = prepared.resume().unwrap();
    let resumed = Instant::now();
    // The early client does not block other clients.
    assert_eq!(ask(&mut *vm, "/peek").boot_id, boot.boot_id);
    early.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
    let mut answer = String::new();
    let read = early.read_to_string(&mut answer);
    println!("the early client: {read:?} {} ms after the resume", resumed.elapsed().as_millis());
    assert!(answer.contains(&boot.boot_id), "{answer}");
    early.shutdown(Shutdown::Both).ok();
}
