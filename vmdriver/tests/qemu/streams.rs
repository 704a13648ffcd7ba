//! Programs whose input and output are streamed through the data port.

use std::io::{self, Read};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread;
use std::time::{Duration, Instant};

use rand::{Rng, SeedableRng, rngs::StdRng};
use sustain_vmdriver::{GuestAgent, GuestCommand, GuestError, GuestExit, RestoreMode, VmDriver};

use crate::agent::{run, wait_for_wake};
use crate::disk::driver;
use crate::stored::History;
use crate::support::{BOOT_TIMEOUT, emulated_spec, wait_for_agent};

const KIND_OF_INPUT: &str = "[ -p /proc/self/fd/0 ] && echo pipe || echo file; cat";

/// Reads in a process group of its own, as a command under `su` or `timeout` does.
const IMPORT: &str = "setsid sh -c 'wc -c >/tmp/count; touch /tmp/complete'; exit";

fn stream_from(
    agent: &dyn GuestAgent,
    script: &str,
    (input, length): (&mut dyn Read, usize),
) -> Result<(GuestExit, Vec<u8>), GuestError> {
    let arguments = vec!["-c".to_owned(), script.to_owned()];
    let command =
        GuestCommand { program: "sh".to_owned(), arguments, environment: Vec::new(), deadline: BOOT_TIMEOUT };
    let mut output = Vec::new();
    Ok((agent.stream(&command, Read::take(input, length as u64), &mut output)?, output))
}

fn stream(agent: &dyn GuestAgent, script: &str, mut input: &[u8]) -> (GuestExit, Vec<u8>) {
    let length = input.len();
    stream_from(agent, script, (&mut input, length)).unwrap()
}

/// Reports that it is read, and fails once it is released.
struct Stall(SyncSender<()>, Receiver<()>);

impl Read for Stall {
    fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
        self.0.send(()).unwrap();
        self.1.recv().unwrap();
        Err(io::ErrorKind::TimedOut.into())
    }
}

/// Every step needs a booted guest, so they share one.
#[test]
#[ignore = "make test-vm runs it"]
fn data_is_streamed_once_a_vm_has_the_port_and_is_never_cut_short() {
    let dir = tempfile::tempdir().unwrap();
    let mut history = History::new(dir.path());
    let mut data = vec![0; 2 << 20];
    StdRng::seed_from_u64(1).fill_bytes(&mut data);

    // The hardware that the first release can restore.
    let mut spec = emulated_spec("streams");
    let mut vm = driver().start(&spec, &dir.path().join("a")).unwrap();
    assert_eq!(stream(&*wait_for_agent(&mut *vm), KIND_OF_INPUT, b"x").1, b"file\nx");
    history.save(&mut *vm);
    vm.stop().unwrap();

    spec.gateway = Some(sustain_gateway::Settings::default());
    let mut vm = history.restore(&spec, &dir.path().join("b"), RestoreMode::AsSaved).unwrap();
    wait_for_wake(&mut *vm);
    let agent = wait_for_agent(&mut *vm);
    check_programs(&*agent, &data);

    // A snapshot in the middle of a transfer, which then fails.
    let ((reached, has_stalled), (release, released)) = (sync_channel(1), sync_channel(1));
    let importing = thread::scope(|scope| {
        let importing = scope.spawn(|| {
            let mut input = data.as_slice().chain(Stall(reached, released));
            stream_from(&*agent, IMPORT, (&mut input, 2 * data.len()))
        });
        has_stalled.recv().unwrap();
        history.save(&mut *vm);
        release.send(()).unwrap();
        importing.join().unwrap()
    });
    assert!(matches!(importing, Err(GuestError::Input { .. })), "{importing:?}");
    let aftermath = "cat /tmp/count; ls /tmp/complete; pidof wc; cat";
    assert_eq!(stream(&*agent, aftermath, b"next").1, b"next");
    vm.stop().unwrap();

    // A port that is in use stays, whatever the spec says. The orphan ends without another run.
    spec.gateway = None;
    let mut vm = history.restore(&spec, &dir.path().join("c"), RestoreMode::AsSaved).unwrap();
    let agent = wait_for_agent(&mut *vm);
    wait_until_gone(&*agent, "wc");
    assert_eq!(stream(&*agent, aftermath, b"next").1, b"next");
    assert_eq!(stream(&*agent, KIND_OF_INPUT, b"x").1, b"pipe\nx");
    history.save(&mut *vm);
    vm.stop().unwrap();

    // Without a gateway, a restore removes the idle port, and the next snapshot loads without it.
    for host in ["d", "e"] {
        let mut vm = history.restore(&spec, &dir.path().join(host), RestoreMode::AsSaved).unwrap();
        assert_eq!(stream(&*wait_for_agent(&mut *vm), KIND_OF_INPUT, b"x").1, b"file\nx");
        history.save(&mut *vm);
    }
}

fn check_programs(agent: &dyn GuestAgent, data: &[u8]) {
    let (exit, output) =
        stream(agent, "cat /proc/self/fd/0; du -sk $SUSTAIN_RUN | cut -f1 >&2; exit 7", data);
    assert!(output == data, "{} bytes: {exit:?}", output.len());
    assert_eq!(
        (exit.code, exit.input_bytes, exit.output_bytes),
        (Some(7), data.len() as u64, data.len() as u64)
    );
    let stored_kib: u64 = exit.stderr_tail.trim().parse().unwrap();
    assert!(stored_kib < 64, "the guest stores {stored_kib} KiB");

    // Input that is not read does not reach the next program.
    assert_eq!(stream(agent, "printf early", data).1, b"early");
    assert_eq!(stream(agent, KIND_OF_INPUT, b"x").1, b"pipe\nx");
    assert_eq!(stream(agent, "kill -KILL $$", b"").0.code, Some(137));
    assert_eq!(stream(agent, "kill -TERM 0", b"").0.signal, Some(15));

    // A process that outlives the program neither delays the result nor is stopped by its own output.
    let daemon = "(until [ -e /tmp/go ]; do sleep 0.1; done; seq 50000 && touch /tmp/done) & printf started";
    assert_eq!(stream(agent, daemon, b"").1, b"started");
    let (exit, _) = run(agent, "touch /tmp/go; until [ -e /tmp/done ]; do sleep 0.1; done").unwrap();
    assert_eq!(exit.code, Some(0));
}

/// Uses `spawn`, because `run` itself ends orphans.
fn wait_until_gone(agent: &dyn GuestAgent, name: &str) {
    let arguments = vec!["-c".to_owned(), format!("while pidof {name}; do sleep 0.1; done")];
    let command =
        GuestCommand { program: "sh".to_owned(), arguments, environment: Vec::new(), deadline: BOOT_TIMEOUT };
    let (mut program, started) = (agent.spawn(&command).unwrap(), Instant::now());
    while program.read().unwrap().exit.is_none() {
        assert!(started.elapsed() < BOOT_TIMEOUT, "{name} is still running");
        thread::sleep(Duration::from_millis(20));
    }
}
