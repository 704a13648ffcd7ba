//! Normal operation with the example service: start, requests, snapshots and restore.

use std::os::unix::fs::PermissionsExt;

use std::time::Duration;

use sustain_vmdriver::{
    ErrorKind, GuestCommand, GuestError, RestoreMode, SnapshotScope, StartError, VmDriver, VmState,
};

use crate::support::{Fixture, Regions, ask, is_running, spec};

#[test]
fn a_service_is_restored_to_the_state_of_its_snapshot() {
    let fixture = Fixture::new();
    let driver = fixture.driver();
    assert_eq!(driver.check(&spec()).unwrap().qemu_version, "example server, snapshots by tar");
    let mut vm = driver.start(&spec(), &fixture.path("run")).unwrap();
    assert_eq!(vm.state(), VmState::Running);
    let ports: Vec<u16> = vm.forwards().iter().map(|forward| forward.host.port()).collect();
    assert!(ports[0] != 0 && ports[1] != 0 && ports[0] != ports[1], "{ports:?}");
    let (_, id) = ask(&*vm, "/count");
    assert_eq!(ask(&*vm, "/count").0, 2);

    let mut regions = Regions::default();
    let timings = vm.snapshot(SnapshotScope::Whole, &mut regions).unwrap();
    vm.committed();
    // On a busy host both keywords may arrive in one read, so the pause can be zero.
    let pause_max = sustain_testkit::timed::time_max(std::time::Duration::from_secs(2));
    assert!(timings.pause_ms < pause_max.as_secs_f64() * 1_000.0, "{timings:?}");
    assert_eq!(regions.0.keys().collect::<Vec<_>>(), ["state"]);
    // The service keeps running, and a second snapshot replaces the first.
    assert_eq!(ask(&*vm, "/count").0, 3);
    vm.snapshot(SnapshotScope::Changes, &mut regions).unwrap();
    assert_eq!(ask(&*vm, "/count").0, 4);
    let mode = std::fs::metadata(fixture.path("run/state")).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o700, "the service's state is private");
    let pid = vm.pid();
    vm.stop().unwrap();
    assert!(!is_running(pid));

    // Restore in an empty directory, as on another host.
    let prepared = driver.prepare(&spec(), &fixture.path("other"), RestoreMode::AsSaved).unwrap();
    regions.restore(prepared.target());
    let mut vm = prepared.resume().unwrap();
    assert_eq!(ask(&*vm, "/count"), (4, id.clone()), "three were counted before the snapshot");
    // It can be snapshotted again.
    vm.snapshot(SnapshotScope::Changes, &mut regions).unwrap();

    // A fresh start in the old directory must not reuse the earlier state.
    let fresh = driver.start(&spec(), &fixture.path("run")).unwrap();
    let (count, other) = ask(&*fresh, "/peek");
    assert!(count == 0 && other != id);
}

#[test]
fn run_in_guest_gets_input_and_returns_output() {
    let fixture = Fixture::new();
    let mut vm = fixture.driver().start(&spec(), &fixture.path("run")).unwrap();
    let agent = vm.guest_agent().unwrap();
    let run = |words: &[&str], mut input: &[u8]| {
        let command = GuestCommand {
            program: words[0].to_owned(),
            arguments: words[1..].iter().map(|word| (*word).to_owned()).collect(),
            environment: vec![("WORD".to_owned(), "good day".to_owned())],
            deadline: Duration::from_secs(20),
        };
        let mut output = Vec::new();
        let exit = agent.run(&command, &mut input, &mut output).unwrap();
        (exit.code, output, exit.stderr_tail)
    };
    assert_eq!(run(&["cat", "counts"], b""), (Some(0), Vec::new(), String::new()));
    let (code, output, errors) = run(&["sh", "-c", "cat; echo $WORD; echo no such mail >&2; exit 9"], b"in ");
    assert_eq!(
        (code, output.as_slice(), errors.as_str()),
        (Some(9), b"in good day\n".as_slice(), "no such mail")
    );
    fixture.remove("run-in-guest");
    assert!(matches!(vm.guest_agent().err(), Some(GuestError::Unsupported)));
}

/// Collects output, and creates a file on the first write.
struct Notifier<'a>(Vec<u8>, &'a std::path::Path);

impl std::io::Write for Notifier<'_> {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.0.extend_from_slice(bytes);
        std::fs::write(self.1, "").map(|()| bytes.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

/// Regression: output was silently truncated at 1 MiB, so a merge could have imported half a mailbox.
#[test]
fn run_in_guest_output_is_streamed_in_full() {
    let fixture = Fixture::new();
    let mut vm = fixture.driver().start(&spec(), &fixture.path("run")).unwrap();
    let agent = vm.guest_agent().unwrap();
    let shell = |script: &str, seconds: u64| GuestCommand {
        program: "sh".to_owned(),
        arguments: vec!["-c".to_owned(), script.to_owned()],
        environment: vec![("SIGN".to_owned(), fixture.path("sign").display().to_string())],
        deadline: Duration::from_secs(seconds),
    };
    let mut output = Vec::new();
    let long = "head -c 5000000 /dev/zero | tr '\\0' x; echo end";
    let exit = agent.run(&shell(long, 20), &mut std::io::empty(), &mut output).unwrap();
    assert_eq!((exit.code, exit.output_bytes, output.len()), (Some(0), 5_000_004, 5_000_004));
    assert!(output.ends_with(b"xend\n"));

    // The program continues only after its first line is seen. Its background child does not delay its exit.
    let waits = "echo first; until [ -e \"$SIGN\" ]; do sleep 0.01; done; echo second; sleep 600 &";
    let sign = fixture.path("sign");
    let mut output = Notifier(Vec::new(), &sign);
    let exit = agent.run(&shell(waits, 20), &mut std::io::empty(), &mut output).unwrap();
    assert_eq!((exit.code, output.0.as_slice()), (Some(0), b"first\nsecond\n".as_slice()));

    let late = agent.run(&shell("sleep 600", 1), &mut std::io::empty(), &mut std::io::sink());
    assert!(matches!(late, Err(GuestError::Deadline { .. })), "{late:?}");
    let mut full: &mut [u8] = &mut [0; 10];
    let lost = agent.run(&shell("yes", 20), &mut std::io::empty(), &mut full);
    assert!(matches!(lost, Err(GuestError::Output { .. })), "{lost:?}");
}

#[test]
fn an_incomplete_or_failed_restore_does_not_start_the_service() {
    let fixture = Fixture::new();
    let driver = fixture.driver();
    let prepared = driver.prepare(&spec(), &fixture.path("run"), RestoreMode::AsSaved).unwrap();
    let error = prepared.resume().err().unwrap();
    assert_eq!(error.kind(), ErrorKind::Corrupt, "{error}");

    let prepared = driver.prepare(&spec(), &fixture.path("run"), RestoreMode::AsSaved).unwrap();
    Regions([("state".to_owned(), b"no archive".to_vec())].into()).restore(prepared.target());
    let error = prepared.resume().err().unwrap();
    assert!(matches!(error, StartError::Program { .. }));
    let message = sustain_base::error_chain(&error);
    assert!(message.contains("restore failed") && message.contains("tar"), "{message}");
}
