//! Tests the client against a real qemu-ga, which runs on the host instead of in a guest.

use std::fs;
use std::io::{self, Write};
use std::os::unix::net::UnixStream;

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use serde_json::json;
use tempfile::TempDir;

use super::{Agent, AgentError, Connection, GuestFile};
use crate::driver::{GuestAgent, GuestCommand, GuestProgram};
use crate::error::GuestError;
use crate::limits::AGENT_PART_BYTES;

const TIMEOUT: Duration = Duration::from_secs(20);

/// A qemu-ga process, killed on drop.
struct RealAgent {
    process: Child,
    dir: TempDir,
}

impl RealAgent {
    fn start(settings: &[&str]) -> Self {
        let dir = tempfile::tempdir().unwrap();
        Self { process: spawn(dir.path(), settings), dir }
    }

    /// Replaces the agent with a new process on the same socket.
    fn restart(&mut self) {
        self.end();
        fs::remove_file(self.dir.path().join("socket")).unwrap();
        self.process = spawn(self.dir.path(), &[]);
    }

    fn end(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }

    fn connect(&mut self) -> UnixStream {
        let started = Instant::now();
        loop {
            match UnixStream::connect(self.dir.path().join("socket")) {
                Ok(stream) => return stream,
                Err(error) => assert!(started.elapsed() < TIMEOUT, "qemu-ga does not listen: {error}"),
            }
            assert_eq!(self.process.try_wait().unwrap(), None, "qemu-ga has exited");
            thread::sleep(Duration::from_millis(5));
        }
    }
}

impl Drop for RealAgent {
    fn drop(&mut self) {
        self.end();
    }
}

fn spawn(dir: &Path, settings: &[&str]) -> Child {
    let guest = std::env::var_os("SUSTAIN_GUEST_DIR").map_or_else(
        || PathBuf::from(concat!(env!("CARGO_MANIFEST_DIR"), "/../target/guest")),
        PathBuf::from,
    );
    let parts = guest.join("parts/agent");
    let program = parts.join("bin/qemu-ga");
    assert!(program.exists(), "{} is missing: run `make setup`", program.display());
    // Use the libraries of the agent's package, not the host's.
    let mut command = Command::new(parts.join("lib/ld-linux-x86-64.so.2"));
    command.arg("--library-path").arg(parts.join("lib")).arg(program);
    command.args(["--method", "unix-listen", "--path"]).arg(dir.join("socket"));
    command.arg("--statedir").arg(dir).arg("--pidfile").arg(dir.join("pid"));
    // A private TMPDIR isolates the agents of concurrent tests.
    command.env("TMPDIR", dir).stdin(Stdio::null()).stderr(Stdio::null());
    command.args(settings).spawn().unwrap()
}

fn shell(script: &str, arguments: &[&str]) -> GuestCommand {
    let line = [&["-c", script, "sh"], arguments].concat();
    GuestCommand {
        program: "sh".to_owned(),
        arguments: line.into_iter().map(str::to_owned).collect(),
        environment: vec![("GREETING".to_owned(), "good day".to_owned())],
        deadline: TIMEOUT,
    }
}

fn run(agent: &Agent, command: &GuestCommand) -> Result<(super::GuestExit, String), GuestError> {
    let mut output = Vec::new();
    let exit = agent.run(command, &mut io::empty(), &mut output)?;
    Ok((exit, String::from_utf8(output).unwrap()))
}

#[test]
fn input_and_output_are_transferred_in_parts() {
    let mut real = RealAgent::start(&[]);
    let agent = Agent::new(real.connect());
    // Several parts, the last one partial, with all byte values.
    let input: Vec<u8> =
        (0..AGENT_PART_BYTES * 5 + 7).map(|place| (place * 7 % 251 + place / 9_999) as u8).collect();
    let script =
        r#"cat >"$SUSTAIN_RUN/a"; cat "$SUSTAIN_RUN/a" "$SUSTAIN_RUN/a"; echo "$GREETING, $1" >&2; exit 7"#;
    let mut output = Vec::new();
    let exit = agent.run(&shell(script, &["two words"]), &mut input.as_slice(), &mut output).unwrap();
    assert_eq!((exit.code, exit.signal, exit.stderr_tail.as_str()), (Some(7), None, "good day, two words\n"));
    assert_eq!((exit.input_bytes, exit.output_bytes), (input.len() as u64, 2 * input.len() as u64));
    assert!(output == [input.clone(), input].concat());

    // No directory or open file remains from the previous program.
    let (exit, text) = run(
        &agent,
        &shell(
            // The output is opened only after the program has started.
            "until ls -l /proc/$PPID/fd | grep -q $SUSTAIN_RUN; do sleep 0.02; done; \
             ls -d ${SUSTAIN_RUN%.*}.*; ls -l /proc/$PPID/fd | grep -c sustain-run; cat; kill -TERM $$",
            &[],
        ),
    )
    .unwrap();
    assert_eq!((exit.code, exit.signal), (None, Some(15)));
    let lines: Vec<&str> = text.lines().collect();
    assert_eq!(
        (lines.len(), lines.last()),
        (2, Some(&"1")),
        "expected one directory and one open file, the program's own output: {text}"
    );
    let (exit, _) =
        run(&agent, &GuestCommand { program: "no-such-program".to_owned(), ..shell("", &[]) }).unwrap();
    assert_eq!(exit.code, Some(127), "{}", exit.stderr_tail);
}

#[test]
fn output_is_streamed_while_the_program_runs() {
    let mut real = RealAgent::start(&[]);
    let agent = Agent::new(real.connect());
    let (sender, seen) = mpsc::sync_channel(8);
    let gate = real.dir.path().join("gate");
    let waiting = shell(
        r#"echo first; until [ -e "$1" ]; do sleep 0.02; done; echo second"#,
        &[gate.to_str().unwrap()],
    );
    let running = thread::spawn(move || agent.run(&waiting, &mut io::empty(), &mut Sending(sender)));
    assert_eq!(seen.recv_timeout(TIMEOUT).unwrap(), b"first\n");
    fs::write(gate, "").unwrap();
    assert_eq!(seen.recv_timeout(TIMEOUT).unwrap(), b"second\n");
    assert_eq!(running.join().unwrap().unwrap().code, Some(0));
}

/// A zombie process counts as exited.
fn wait_for_end(pid: &str) {
    let started = Instant::now();
    let stat = format!("/proc/{}/stat", pid.trim());
    while fs::read_to_string(&stat).is_ok_and(|stat| !stat.contains(") Z ")) {
        assert!(started.elapsed() < TIMEOUT, "process {pid} still runs");
        thread::sleep(Duration::from_millis(5));
    }
}

struct Sending(mpsc::SyncSender<Vec<u8>>);

impl Write for Sending {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.send(bytes.to_vec()).map_err(io::Error::other)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[test]
fn a_timeout_kills_the_program_and_its_children() {
    let mut real = RealAgent::start(&[]);
    let agent = Agent::new(real.connect());
    let note = real.dir.path().join("child");
    let script = r#"sleep 600 & echo $! >"$1"; wait"#;
    // The script must write the note before its deadline, also on a busy machine.
    let command =
        GuestCommand { deadline: Duration::from_secs(5), ..shell(script, &[note.to_str().unwrap()]) };
    let error = run(&agent, &command).unwrap_err();
    assert!(matches!(error, GuestError::Deadline { .. }), "{error:?}");
    wait_for_end(&fs::read_to_string(note).unwrap());
    assert_eq!(run(&agent, &shell("echo on", &[])).unwrap().1, "on\n");
}

#[test]
fn an_output_error_kills_the_program() {
    let mut real = RealAgent::start(&[]);
    let agent = Agent::new(real.connect());
    let (sender, seen) = mpsc::sync_channel(1);
    drop(seen);
    let error =
        agent.run(&shell("echo x; exec sleep 600", &[]), &mut io::empty(), &mut Sending(sender)).unwrap_err();
    assert!(matches!(error, GuestError::Output { .. }), "{error:?}");
    assert_eq!(run(&agent, &shell("echo on", &[])).unwrap().1, "on\n");
}

/// A restore can leave a partial command from the previous host, and stale responses.
#[test]
fn stale_data_on_the_connection_is_discarded() {
    let mut real = RealAgent::start(&[]);
    let mut stream = real.connect();
    stream.write_all(b"{\"execute\": \"guest-ping\"}\n{\"execute\": \"guest-get-host-name\"}\n").unwrap();
    stream.write_all(b"{\"execute\": \"guest-sync-delimited\", \"arguments\": {\"id\": 12}}\n").unwrap();
    stream.write_all(b"{\"execute\": \"guest-file-wri").unwrap();
    let mut connection = Connection::new(stream.try_clone().unwrap(), std::sync::Arc::default());
    let info = connection.info(TIMEOUT).unwrap();
    assert!(info.commands.iter().any(|command| command == "guest-exec"), "{info:?}");
    // A timeout leaves the same state in an established connection.
    let late = connection.call("guest-info", &json!({}), Duration::from_micros(1)).unwrap_err();
    assert!(matches!(late, AgentError::Silent { .. }), "{late:?}");
    assert_eq!(connection.call("guest-ping", &json!({}), TIMEOUT).unwrap(), json!({}));
    let refused = connection.call("guest-nothing", &json!({}), TIMEOUT).unwrap_err();
    assert!(matches!(refused, AgentError::Refused { .. }), "{refused:?}");
    let missing = GuestFile::open(&mut connection, "/no/such/file", "r", TIMEOUT).unwrap_err();
    assert!(matches!(missing, AgentError::Refused { .. }), "{missing:?}");
}

#[test]
fn a_running_program_is_lost_when_its_agent_restarts() {
    let mut real = RealAgent::start(&[]);
    let agent = Agent::new(real.connect());
    let (sender, seen) = mpsc::sync_channel(1);
    let running = thread::spawn(move || {
        agent.run(&shell("echo $$; exec sleep 600", &[]), &mut io::empty(), &mut Sending(sender))
    });
    let pid = seen.recv_timeout(TIMEOUT).unwrap();
    real.restart();
    let error = running.join().unwrap().unwrap_err();
    assert!(matches!(error, GuestError::Lost { .. }), "{error:?}");

    // The next agent's first run kills the orphaned program and removes its directory.
    let agent = Agent::new(real.connect());
    let (exit, text) = run(&agent, &shell("ls -d ${SUSTAIN_RUN%.*}.*", &[])).unwrap();
    assert_eq!((exit.code, text.lines().count()), (Some(0), 1), "{text}{}", exit.stderr_tail);
    wait_for_end(&String::from_utf8(pid).unwrap());
}

#[test]
fn disabled_commands_and_silence_are_distinct_errors() {
    let mut real = RealAgent::start(&["--blacklist", "guest-exec"]);
    let agent = Agent::new(real.connect());
    let error = run(&agent, &shell("true", &[])).unwrap_err();
    assert!(matches!(&error, GuestError::Incapable { command: "guest-exec", .. }), "{error:?}");

    let (ours, _theirs) = UnixStream::pair().unwrap();
    let command = GuestCommand { deadline: Duration::from_millis(50), ..shell("true", &[]) };
    let error = run(&Agent::new(ours), &command).unwrap_err();
    assert!(matches!(error, GuestError::Silent { .. }), "{error:?}");
}

/// Feeds a program and collects its standard output, standard error and status.
fn communicate(program: &mut dyn GuestProgram, mut input: &[u8]) -> (Vec<u8>, Vec<u8>, u8) {
    let (mut stdout, mut stderr, started) = (Vec::new(), Vec::new(), Instant::now());
    loop {
        input = &input[program.write(input).unwrap()..];
        if input.is_empty() {
            program.close_input().unwrap();
        }
        let output = program.read().unwrap();
        stdout.extend(output.stdout);
        stderr.extend(output.stderr);
        if let Some(exit) = output.exit {
            return (stdout, stderr, exit);
        }
        assert!(started.elapsed() < 6 * TIMEOUT, "the program does not end");
        thread::sleep(Duration::from_millis(2));
    }
}

fn first_line(program: &mut dyn GuestProgram) -> String {
    let (mut line, started) = (Vec::new(), Instant::now());
    while !line.contains(&b'\n') {
        assert!(started.elapsed() < TIMEOUT, "the program prints no line");
        line.extend(program.read().unwrap().stdout);
        thread::sleep(Duration::from_millis(2));
    }
    String::from_utf8_lossy(&line).lines().next().unwrap().to_owned()
}

fn program_directories(real: &RealAgent) -> Vec<PathBuf> {
    let all = fs::read_dir(real.dir.path()).unwrap().map(|entry| entry.unwrap().path());
    all.filter(|path| path.to_string_lossy().contains("sustain-exec")).collect()
}

#[test]
fn spawned_programs_stream_binary_data_concurrently() {
    let mut real = RealAgent::start(&[]);
    let agent = Agent::new(real.connect());
    let mut dialogue =
        agent.spawn(&shell(r#"read -r word; echo "$GREETING, $word"; cat; kill $$"#, &[])).unwrap();

    // More than one `dd` copies.
    let input: Vec<u8> = (0..1_200_007_usize).map(|place| (place * 7 % 256 + place / 9_999) as u8).collect();
    let mut copy =
        agent.spawn(&shell(r#"cat; printf '%s\0' "$@" >&2; exit 7"#, &["a 'b'\n", "", "$é*"])).unwrap();
    let (stdout, stderr, exit) = communicate(&mut *copy, &input);
    assert_eq!((stdout == input, stderr.as_slice(), exit), (true, "a 'b'\n\0\0$é*\0".as_bytes(), 7));

    // Output arrives while the input is still open.
    assert_eq!(dialogue.write(b"you\n").unwrap(), 4);
    assert_eq!(first_line(&mut *dialogue), "good day, you");
    assert_eq!(communicate(&mut *dialogue, b"rest"), (b"rest".to_vec(), Vec::new(), 128 + 15));

    let missing = GuestCommand { program: "no-such-program".to_owned(), ..shell("", &[]) };
    assert_eq!(communicate(&mut *agent.spawn(&missing).unwrap(), &input).2, 127);
    drop((copy, dialogue));
    assert_eq!(program_directories(&real), Vec::<PathBuf>::new());
    let descriptors = fs::read_dir(format!("/proc/{}/fd", real.process.id())).unwrap();
    let open: Vec<_> = descriptors.filter_map(|entry| fs::read_link(entry.unwrap().path()).ok()).collect();
    assert!(!format!("{open:?}").contains("sustain-exec"), "{open:?}");
}

#[test]
fn unread_output_blocks_a_spawned_program_until_it_is_dropped() {
    let mut real = RealAgent::start(&[]);
    let agent = Agent::new(real.connect());
    let mut program = agent.spawn(&shell("sleep 600 & echo $!; yes", &[])).unwrap();
    let child = first_line(&mut *program);
    let part = program_directories(&real).remove(0).join("out.part");
    let (mut total, started) = (0, Instant::now());
    while total < 3 << 20 {
        total += program.read().unwrap().stdout.len();
        assert!(part.metadata().unwrap().len() <= 1 << 20 && started.elapsed() < 6 * TIMEOUT);
    }
    drop(program);
    wait_for_end(&child);
}

/// A restored guest has programs whose host is gone.
#[test]
fn only_the_programs_of_an_earlier_host_are_orphans() {
    let mut real = RealAgent::start(&[]);
    let stream = real.connect();
    let earlier = Agent::new(stream.try_clone().unwrap());
    let mut orphan = earlier.spawn(&shell("echo $$; exec sleep 600", &[])).unwrap();
    let pid = first_line(&mut *orphan);
    let agent = Agent::new(stream);
    let mut current = agent.spawn(&shell("cat", &[])).unwrap();
    agent.end_orphans();
    wait_for_end(&pid);
    assert_eq!(program_directories(&real).len(), 1);
    assert_eq!(communicate(&mut *current, b"alive"), (b"alive".to_vec(), Vec::new(), 0));
}
