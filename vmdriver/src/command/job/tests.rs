//! Programs that exit, fail, hang or leave children behind.

use super::*;

fn shell(script: &str) -> Call {
    let mut call = minimal_call(Path::new("/bin/sh"), Path::new("/"));
    call.arguments = ["-c", script].map(OsString::from).to_vec();
    call
}

fn is_running(pid: &str) -> bool {
    let status = std::fs::read_to_string(format!("/proc/{}/status", pid.trim()));
    status.is_ok_and(|text| !text.contains("State:\tZ"))
}

fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    let started = Instant::now();
    while !condition() {
        assert!(started.elapsed() < Duration::from_secs(20), "{what}");
        std::thread::sleep(Duration::from_millis(5));
    }
}

#[test]
fn output_is_bounded_and_keywords_are_timestamped() {
    // A keyword gets its time when it is read, so the pause must outlast any delay of the reader.
    let finished =
        shell("echo paused; sleep 3; echo resumed; echo more").run(Duration::from_secs(20)).unwrap();
    assert_eq!(finished.stdout, b"paused\nresumed\nmore\n");
    assert!(finished.resumed.unwrap() - finished.paused.unwrap() >= Duration::from_millis(40));
    let much = shell("head -c 3000000 /dev/zero").run(Duration::from_secs(20)).unwrap();
    assert_eq!(much.stdout.len(), limits::COMMAND_OUTPUT_BYTES_MAX);
}

#[test]
fn the_environment_is_minimal_and_standard_input_is_empty() {
    let call = shell("env; cat").with("SUSTAIN_SERVICE", "with space");
    let stdout = String::from_utf8(call.run(Duration::from_secs(20)).unwrap().stdout).unwrap();
    assert!(stdout.contains("SUSTAIN_SERVICE=with space\n"), "{stdout}");
    // Cargo sets plenty of these for a test.
    assert!(!stdout.contains("CARGO"), "{stdout}");
}

#[test]
fn failures_and_timeouts_are_reported() {
    let error = shell("echo out of luck >&2; exit 3").run(Duration::from_secs(20)).unwrap_err();
    assert_eq!(error.to_string(), "/bin/sh failed: exit code 3; output: out of luck");
    let error = shell("sleep 600").run(Duration::from_millis(100)).unwrap_err();
    assert!(matches!(error, ProgramError::TimedOut { .. }), "{error}");
    let missing = minimal_call(Path::new("/nowhere/start"), Path::new("/")).run(Duration::from_secs(20));
    assert!(matches!(missing, Err(ProgramError::Failed { .. })));
}

/// An orphaned child would hold the output open and outlive the program.
#[test]
fn children_are_killed_with_their_program() {
    let finished = shell("sleep 600 & echo $!").run(Duration::from_secs(20)).unwrap();
    let child = String::from_utf8(finished.stdout).unwrap();
    wait_until("the child of an exited program is killed", || !is_running(&child));

    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("child");
    let script = format!("sleep 600 & echo $! > {0}.new; mv {0}.new {0}; wait", file.display());
    let job = shell(&script).start().unwrap();
    wait_until("the child's start", || file.exists());
    let child = std::fs::read_to_string(&file).unwrap();
    assert!(is_running(&child));
    drop(job);
    wait_until("the child of a dropped job is killed", || !is_running(&child));
}

#[test]
fn a_paused_group_can_be_resumed_and_is_killed_on_drop() {
    let job = shell("sleep 600").start().unwrap();
    let is_paused = |job: &Job| {
        let status = std::fs::read_to_string(format!("/proc/{}/status", job.pid())).unwrap_or_default();
        status.contains("State:\tT")
    };
    job.signal(Signal::STOP).unwrap();
    wait_until("the group pauses", || is_paused(&job));
    job.resume().unwrap();
    wait_until("the group resumes", || !is_paused(&job));
    job.signal(Signal::STOP).unwrap();
    let pid = job.pid().to_string();
    drop(job);
    assert!(!is_running(&pid));
}

/// Regression: each snapshot by such a program leaked a thread and a descriptor, and took an extra second.
#[test]
fn an_escaped_child_that_holds_the_output_delays_only_one_call() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("child");
    // The child must leave the group before the program exits, because the group is killed then.
    let script =
        "setsid sh -c 'echo $$ > FILE; exec sleep 600' & until [ -s FILE ]; do sleep 0.01; done; echo paused";
    let call = shell(&script.replace("FILE", &file.display().to_string()));
    let finished = call.run(Duration::from_secs(20)).unwrap();
    assert_eq!(finished.stdout, b"paused\n");
    assert!(
        call.output_held.load(Ordering::Relaxed),
        "the open pipe is detected, so later calls do not wait"
    );
    let child = std::fs::read_to_string(&file).unwrap();
    assert!(is_running(&child));
    let again = shell("echo paused; echo resumed");
    let finished =
        Call { output_held: Arc::clone(&call.output_held), ..again }.run(Duration::from_secs(20)).unwrap();
    assert!(finished.resumed.is_some(), "all output is still read");
    assert!(std::process::Command::new("kill").args(["-KILL", child.trim()]).status().unwrap().success());
}

#[test]
fn a_call_can_be_aborted() {
    let began = Instant::now();
    let mut polls = 0;
    let ended = shell("sleep 600").run_unless(Duration::from_secs(600), &mut || {
        polls += 1;
        (polls == 2).then_some(ProgramError::Cancelled)
    });
    assert!(matches!(ended, Err(ProgramError::Cancelled)), "{ended:?}");
    assert!(began.elapsed() < Duration::from_secs(60));
}

/// Regression: `env` took the program for a variable, printed the environment and succeeded.
#[test]
fn a_program_with_an_equals_sign_in_its_path_is_run() {
    let dir = tempfile::Builder::new().prefix("stage=prod").tempdir().unwrap();
    let program = dir.path().join("echo");
    std::os::unix::fs::symlink("/bin/echo", &program).unwrap();
    let finished = minimal_call(&program, dir.path()).run(Duration::from_secs(20)).unwrap();
    assert!(finished.stdout == b"\n");
}
