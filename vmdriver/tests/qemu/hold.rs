//! A guest's outbound traffic waits for its tickets. The server is on the host's loopback address.

use std::io::{ErrorKind, Read, Write};
use std::net::TcpListener;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use sustain_vmdriver::{OutputHold, QemuDriver, RestoreMode, SharedHold, SnapshotScope, Vm, VmDriver};

use crate::agent::run;
use crate::clock_client::wait_for;
use crate::support::{Regions, ask, spec, wait_for_agent, wait_for_boot};

/// How long a frame is watched for not arriving.
const SILENCE: Duration = Duration::from_millis(300);

#[derive(Debug, Default)]
struct Tickets {
    issued: AtomicU64,
    released: AtomicU64,
    watchers: Mutex<Vec<Weak<dyn Fn() + Send + Sync>>>,
}

impl OutputHold for Tickets {
    fn ticket(&self) -> u64 {
        self.issued.fetch_add(1, SeqCst) + 1
    }

    fn released(&self) -> u64 {
        self.released.load(SeqCst)
    }

    fn watch(&self, wake: Weak<dyn Fn() + Send + Sync>) {
        self.watchers.lock().unwrap().push(wake);
    }
}

impl Tickets {
    fn release_all(&self) {
        self.released.store(self.issued.load(SeqCst), SeqCst);
        self.watchers.lock().unwrap().iter().filter_map(Weak::upgrade).for_each(|wake| wake());
    }

    /// Checks that a non-blocking operation succeeds only after a release.
    fn gate<T>(&self, vm: &mut dyn Vm, what: &str, mut attempt: impl FnMut() -> std::io::Result<T>) -> T {
        wait_for(vm, "a ticket", |_| (self.issued.load(SeqCst) > self.released()).then_some(()));
        let started = Instant::now();
        while started.elapsed() < SILENCE {
            assert_eq!(attempt().err().map(|error| error.kind()), Some(ErrorKind::WouldBlock), "{what}");
            // A forwarded port answers meanwhile.
            ask(vm, "/peek");
        }
        wait_for(vm, what, |_| {
            self.release_all();
            attempt().ok()
        })
    }
}

fn check_hold(vm: &mut dyn Vm, tickets: &Tickets) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    listener.set_nonblocking(true).unwrap();
    let script = format!("nc 10.0.2.2 {} -e cat", listener.local_addr().unwrap().port());
    let agent = wait_for_agent(vm);
    let echo = std::thread::spawn(move || run(&*agent, &script));
    let (mut stream, _) = tickets.gate(vm, "the connection", || listener.accept());
    stream.set_nonblocking(true).unwrap();
    stream.write_all(b"x").unwrap();
    assert_eq!(tickets.gate(vm, "the echo", || stream.read(&mut [0; 2])), 1);
    drop(stream);
    wait_for(vm, "the program's end", |_| {
        tickets.release_all();
        echo.is_finished().then_some(())
    });
    assert_eq!(echo.join().unwrap().unwrap().0.code, Some(0));
}

#[test]
#[ignore = "boots a VM twice; make test-vm runs it"]
fn outbound_frames_wait_after_a_boot_a_restore_and_a_power_on() {
    let (dir, tickets) = (tempfile::tempdir().unwrap(), Arc::new(Tickets::default()));
    let (driver, mut spec) = (QemuDriver::new(), spec("hold"));
    (spec.outbound, spec.hold) = (true, Some(SharedHold(tickets.clone())));
    let mut vm = driver.start(&spec, &dir.path().join("first")).unwrap();
    wait_for_boot(&mut *vm);
    check_hold(&mut *vm, &tickets);

    let mut regions = Regions::default();
    vm.snapshot(SnapshotScope::Whole, &mut regions).unwrap();
    vm.stop().unwrap();
    let prepared = driver.prepare(&spec, &dir.path().join("second"), RestoreMode::AsSaved).unwrap();
    regions.restore(prepared.target()).unwrap();
    let mut vm = prepared.resume().unwrap();
    check_hold(&mut *vm, &tickets);

    vm.power_off().unwrap();
    let forwards = std::mem::take(&mut spec.forwards);
    vm.power_on(&spec).unwrap();
    vm.set_forwards(&forwards).unwrap();
    wait_for_boot(&mut *vm);
    check_hold(&mut *vm, &tickets);
}
