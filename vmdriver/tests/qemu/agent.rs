//! The guest agent and the channel before, during and after a snapshot and restore.

use std::sync::Arc;
use std::sync::mpsc::{Receiver, sync_channel};
use std::time::{Duration, Instant};
use std::{io, thread};

use crate::support::{Regions, ask, spec, wait_for_agent, wait_for_boot};
use sustain_vmdriver::{
    ChannelEnd, ChannelInput, ChannelLink, GuestAgent, GuestCommand, GuestError, GuestExit, QemuDriver,
    RestoreMode, SnapshotScope, Vm, VmDriver, WakeReport,
};

const TIMEOUT: Duration = Duration::from_secs(180);

/// A guest program requests a barrier on the channel, and a snapshot is taken while it waits. It gets a response both
/// in the original VM and in the restored one, where it must repeat the request. The agent that started the program
/// keeps working in both.
#[test]
#[ignore = "make test-vm runs it"]
fn a_pending_channel_request_is_answered_before_and_after_a_restore() {
    let dir = tempfile::tempdir().unwrap();
    let driver = QemuDriver::new();
    let spec = spec("inside");
    let mut vm = driver.start(&spec, &dir.path().join("first")).unwrap();
    let mut channel = Channel::open(vm.take_channel().unwrap());
    assert!(vm.take_channel().is_none() && vm.take_wake_report().is_none());
    let booted = wait_for_boot(&mut *vm);
    let agent = wait_for_agent(&mut *vm);
    let started = Instant::now();
    let (exit, text) = run(&*agent, "cat /proc/sys/kernel/random/boot_id").unwrap();
    println!("a program in the guest took {} ms", started.elapsed().as_millis());
    assert_eq!((exit.code, text.trim()), (Some(0), booted.boot_id.as_str()));
    let (_, text) = run(&*agent, "cat /sys/firmware/acpi/interrupts/gpe05").unwrap();
    assert!(text.trim().starts_with("0 "), "{text}");

    let asking = {
        let agent = Arc::clone(&agent);
        thread::spawn(move || run(&*agent, "sustain-ask barrier"))
    };
    let question = channel.question();
    let mut regions = Regions::default();
    vm.snapshot(SnapshotScope::Whole, &mut regions).unwrap();
    channel.answer(&question, "original VM");
    let (exit, text) = asking.join().unwrap().unwrap();
    assert_eq!(exit.code, Some(0));
    assert!(text.contains("original VM"), "{text}");

    // A program that is running when its VM stops is reported as lost, and does not hang.
    let waiting = {
        let agent = Arc::clone(&agent);
        thread::spawn(move || run(&*agent, "sleep 600"))
    };
    vm.stop().unwrap();
    let error = waiting.join().unwrap().unwrap_err();
    assert!(matches!(error, GuestError::Lost { .. }), "{error:?}");
    assert_eq!(channel.inputs.recv_timeout(TIMEOUT).unwrap(), ChannelInput::Closed);

    // Long enough for the restored clock to need a correction.
    thread::sleep(Duration::from_secs(1));
    let prepared = driver.prepare(&spec, &dir.path().join("second"), RestoreMode::AsSaved).unwrap();
    regions.restore(prepared.target()).unwrap();
    let mut vm = prepared.resume().unwrap();
    let end = vm.take_channel().unwrap();
    assert!(end.waiting, "the port was open when the guest was saved");
    channel = Channel::open(end);
    assert!(channel.link.send(r#"{"event":"restored","seq":1}"#));
    assert_eq!(channel.question(), question, "the guest repeats its request");
    channel.answer(&question, "restored VM");
    check_wake(&wait_for_wake(&mut *vm));

    let agent = wait_for_agent(&mut *vm);
    let now = || std::time::UNIX_EPOCH.elapsed().unwrap().as_secs();
    let before = now();
    let (_, text) = run(&*agent, "date +%s; hostname; cat /sys/firmware/acpi/interrupts/gpe05").unwrap();
    let lines: Vec<&str> = text.lines().collect();
    let expected = before - 2..=now() + 2;
    assert!(expected.contains(&lines[0].parse::<u64>().unwrap()), "{text} is not within {expected:?}");
    assert_eq!(lines[1], "guest", "the host name is preserved");
    // Count the vmgenid interrupts, because the test guest has no driver that would reseed.
    let events: u64 = lines[2].split_whitespace().next().unwrap().parse().unwrap();
    assert_eq!(events, 1, "the guest is notified of the restore: {text}");
    assert_eq!(ask(&mut *vm, "/peek").boot_id, booted.boot_id);
}

fn check_wake(report: &WakeReport) {
    println!("{report:?}");
    for step in [&report.network, &report.entropy, &report.clock, &report.host_name] {
        assert!(step.is_done(), "{report:?}");
    }
    assert!(report.clock_before_ms.unwrap() < -250.0, "{report:?}");
    assert!(report.clock_after_ms.unwrap().abs() < 1_000.0, "{report:?}");
    assert_eq!(report.host_name_found.as_deref(), Some("guest"));
}

pub(crate) fn wait_for_wake(vm: &mut dyn Vm) -> WakeReport {
    let started = Instant::now();
    loop {
        if let Some(report) = vm.take_wake_report() {
            return report;
        }
        assert!(started.elapsed() < TIMEOUT, "no report of the post-restore steps");
        thread::sleep(Duration::from_millis(10));
    }
}

pub(crate) fn run(agent: &dyn GuestAgent, script: &str) -> Result<(GuestExit, String), GuestError> {
    let command = GuestCommand {
        program: "sh".to_owned(),
        arguments: vec!["-c".to_owned(), script.to_owned()],
        environment: Vec::new(),
        deadline: TIMEOUT,
    };
    let mut output = Vec::new();
    let exit = agent.run(&command, &mut io::empty(), &mut output)?;
    println!("{script}: {exit:?}");
    Ok((exit, String::from_utf8(output).unwrap()))
}

/// The host's end of the channel, without the node's logic.
struct Channel {
    link: ChannelLink,
    inputs: Receiver<ChannelInput>,
}

impl Channel {
    fn open(end: ChannelEnd) -> Self {
        let (sender, inputs) = sync_channel(16);
        Self { link: ChannelLink::start(end, move |input| drop(sender.send(input))).unwrap(), inputs }
    }

    /// Waits for a barrier request and returns its id.
    fn question(&self) -> String {
        let ChannelInput::Line(line) = self.inputs.recv_timeout(TIMEOUT).unwrap() else { panic!("no line") };
        let line: serde_json::Value = serde_json::from_slice(&line).unwrap();
        assert_eq!(line["ask"], "barrier");
        line["id"].as_str().unwrap().to_owned()
    }

    fn answer(&self, id: &str, text: &str) {
        assert!(self.link.send(&format!(r#"{{"ask":"barrier","id":"{id}","text":"{text}"}}"#)));
    }
}
