//! `console`, `exec`, `export` and `doctor`.

mod current;
mod doctor;
mod exec;
mod export;
mod guest;
mod upload;

use std::fs;
use std::io::{Read, Write};
use std::process::{Child, Command, Output, Stdio};
use std::sync::Arc;

use parking_lot::Mutex;

use crate::cluster::Cluster;
use crate::support::snapctl;

/// A command for one node of a cluster.
fn at(cluster: &Cluster, node: usize, arguments: &[&str]) -> Command {
    let mut command = snapctl();
    command.arg("--config").arg(cluster.config(node)).args(arguments).stdin(Stdio::null());
    command
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// Runs a command that must fail with this exit code and message.
#[track_caller]
fn assert_fails(command: &mut Command, code: i32, message: &str) {
    let output = command.output().unwrap();
    let stderr = text(&output.stderr);
    assert!(output.status.code() == Some(code) && stderr.contains(message), "{}: {stderr}", output.status);
}

/// Runs a command that must succeed, and returns its output.
#[track_caller]
fn succeeds(command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {}: {}", output.status, text(&output.stderr));
    text(&output.stdout)
}

/// Runs a command with this standard input.
fn with_input(command: &mut Command, input: &[u8]) -> Output {
    let mut child =
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut stdin = child.stdin.take().unwrap();
    std::thread::scope(|scope| {
        // The command need not read all of it.
        scope.spawn(move || drop(stdin.write_all(input)));
        child.wait_with_output().unwrap()
    })
}

/// Makes a configured node storage-only.
fn remove_secret(cluster: &Cluster, node: usize) {
    let config = fs::read_to_string(cluster.config(node)).unwrap();
    let kept: Vec<&str> = config.lines().filter(|line| !line.starts_with("secret-file")).collect();
    assert!(kept.len() < config.lines().count(), "{config}");
    fs::write(cluster.config(node), kept.join("\n")).unwrap();
}

/// A running command whose output is collected. Dropping it kills it.
struct Watched {
    child: Child,
    output: Arc<Mutex<Vec<u8>>>,
}

impl Watched {
    /// Collects standard output and standard error together.
    fn start(command: &mut Command) -> Self {
        let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let output = Arc::<Mutex<Vec<u8>>>::default();
        let streams: [Box<dyn Read + Send>; 2] =
            [Box::new(child.stdout.take().unwrap()), Box::new(child.stderr.take().unwrap())];
        for mut stream in streams {
            let (output, mut buffer) = (output.clone(), [0; 4_096]);
            std::thread::spawn(move || {
                while let Ok(bytes @ 1..) = stream.read(&mut buffer) {
                    output.lock().extend(&buffer[..bytes]);
                }
            });
        }
        Self { child, output }
    }

    fn text(&self) -> String {
        text(&self.output.lock())
    }

    #[track_caller]
    fn wait_for(&self, wanted: &str) {
        let found = sustain_testkit::cluster::try_wait(TIMEOUT, wanted, || {
            self.text().contains(wanted).then_some(())
        });
        assert!(found.is_ok(), "{wanted:?} is not in:\n{}", self.text());
    }

    fn send(&mut self, input: &str) {
        self.child.stdin.as_mut().unwrap().write_all(input.as_bytes()).unwrap();
    }

    #[track_caller]
    fn exit_code(&mut self) -> Option<i32> {
        let status =
            sustain_testkit::cluster::try_wait(TIMEOUT, "an exit", || self.child.try_wait().unwrap());
        status.unwrap_or_else(|error| panic!("{error}\n{}", self.text())).code()
    }
}

const TIMEOUT: std::time::Duration = std::time::Duration::from_secs(120);

impl Drop for Watched {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
