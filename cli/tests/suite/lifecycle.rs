//! Stopping, starting, rolling back and taking over services, judged by what their clients see.

mod guests;
mod power;
mod rollback;
mod takeover;

use std::fs;
use std::io::ErrorKind;
use std::net::TcpStream;
use std::ops::{Deref, DerefMut};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use serde_json::Value;

use crate::cluster::Cluster;
use crate::command_failover::{add_to, example};
use crate::support::{Bench, PROGRAM, snapctl};

/// A cluster with one service named `counter`.
struct Counter {
    cluster: Cluster,
    bench: Bench,
}

impl Deref for Counter {
    type Target = Cluster;

    fn deref(&self) -> &Cluster {
        &self.cluster
    }
}

impl DerefMut for Counter {
    fn deref_mut(&mut self) -> &mut Cluster {
        &mut self.cluster
    }
}

impl Counter {
    /// Configures three nodes with the command driver's example. One standby makes a snapshot durable.
    fn planned() -> Self {
        let (bench, cluster) = (Bench::new(), Cluster::planned(3, &[]));
        let programs = example(&bench);
        // A test makes a program's next call fail or hang by creating a file. The programs are written by another
        // process, because one that this process had open for writing could not be executed.
        let script = r#"cd "$1" && for verb in snapshot restore; do
            mv $verb $verb.real
            cat > $verb <<'END'
#!/bin/sh
if [ "${0##*/}" = restore ] || [ -n "${SUSTAIN_LAST:-}" ]; then
    ! mv "$0.hang" "$0.hanging" 2>/dev/null || exec sleep 600
    ! rm "$0.fail" 2>/dev/null || { echo "told to fail" >&2; exit 1; }
fi
exec "$0.real"
END
            chmod +x $verb
        done"#;
        assert!(Command::new("sh").args(["-c", script, "sh"]).arg(&programs).status().unwrap().success());
        add_to(&cluster, PROGRAM.as_ref(), &programs, &["--tolerance", "0"]);
        Self { cluster, bench }
    }

    /// Starts all nodes, and waits until each knows the service's state.
    fn started(mut self) -> Self {
        let nodes = self.nodes.len();
        (0..nodes).for_each(|node| self.spawn(node as u8));
        self.wait("all nodes to know the primary", || {
            (0..nodes).all(|node| self.power(node).is_some()).then_some(())
        });
        self
    }

    fn program(&self, name: &str) -> PathBuf {
        self.bench.path("programs").join(name)
    }

    /// Replaces text in every node's configuration.
    fn configure(&self, from: &str, to: &str) {
        for path in (0..self.nodes.len()).map(|node| self.config(node)) {
            let text = fs::read_to_string(&path).unwrap();
            assert!(text.contains(from), "{text}");
            fs::write(path, text.replace(from, to)).unwrap();
        }
    }

    fn begin(&self, node: usize, arguments: &[&str]) -> Child {
        let mut command = snapctl();
        command.arg("--json").args(arguments).arg("--config").arg(self.config(node));
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
    }

    /// Waits for a command that must end with this exit code, and returns its result or its failure.
    fn end(&self, command: Child, code: i32) -> Value {
        let output = command.wait_with_output().unwrap();
        assert_eq!(
            output.status.code(),
            Some(code),
            "{}\n{}",
            String::from_utf8_lossy(&output.stderr),
            self.logs()
        );
        serde_json::from_slice(&output.stdout).unwrap()
    }

    fn run(&self, node: usize, arguments: &[&str]) -> Value {
        self.end(self.begin(node, arguments), 0)
    }

    /// Runs a command that must fail with this exit code and an error that contains `cause`.
    fn refused(&self, node: usize, arguments: &[&str], code: i32, cause: &str) {
        let failure = self.end(self.begin(node, arguments), code);
        assert!(failure["error"].as_str().unwrap().contains(cause), "{failure}");
    }

    fn service(&self, node: usize) -> Option<Value> {
        Some(self.admin(node, "/v1/status").ok()?["services"][0].take())
    }

    fn power(&self, node: usize) -> Option<String> {
        Some(self.service(node)?["power"].as_str()?.to_owned())
    }

    fn live(&self) -> impl Iterator<Item = usize> {
        (0..self.nodes.len()).filter(|node| self.nodes[*node].is_some())
    }

    /// Waits until the running nodes follow one primary and reach each other, and returns it.
    fn primary(&self) -> usize {
        self.wait("one primary", || {
            let primary = self.find_primary(self.live())?;
            let term = self.service(primary)?["term"].take();
            let follows = |node| {
                let status = self.admin(node, "/v1/status").ok()?;
                let reached =
                    status["peers"].as_array()?.iter().filter(|peer| peer["reachable"] == true).count();
                let service = &status["services"][0];
                Some(
                    service["term"] == term
                        && !service["power"].is_null()
                        && reached + 1 == self.live().count(),
                )
            };
            self.live().all(|node| follows(node) == Some(true)).then_some(primary)
        })
    }

    fn standby(&self) -> usize {
        let primary = self.primary();
        self.live().filter(|node| *node != primary).last().unwrap()
    }

    /// Kills the primary, waits for its successor, and brings the killed node back.
    fn fail_over(&mut self) {
        let primary = self.primary();
        self.kill(primary);
        self.primary();
        self.spawn(primary as u8);
    }

    /// Kills the primary while a standby's command waits for a program. The command must still succeed.
    fn fail_over_during(&mut self, program: &str, arguments: &[&str]) -> Value {
        let (primary, standby) = (self.primary(), self.standby());
        fs::write(self.program(&format!("{program}.hang")), "").unwrap();
        let command = self.begin(standby, arguments);
        self.wait("the program", || fs::remove_file(self.program(&format!("{program}.hanging"))).ok());
        self.kill(primary);
        let result = self.end(command, 0);
        self.spawn(primary as u8);
        result
    }

    /// The count and the boot ID, as a client of any running node sees them.
    fn get(&self, path: &str) -> (u64, String) {
        self.wait("a response", || self.ask(self.live().last().unwrap() as u8, path))
    }

    /// Increments the count, and waits until that is durable.
    fn count_durably(&self) -> (u64, String) {
        // A request that times out while the service starts may still be counted later.
        self.get("/peek");
        let counted = self.get("/count");
        self.wait_for_durability(self.primary());
        counted
    }

    /// Waits until every running node calls the service stopped and refuses its clients.
    fn assert_stopped(&self) {
        let primary = self.primary();
        for node in self.live() {
            self.wait("a refusal", || {
                let refusal = TcpStream::connect((self.address(node as u8), 8080)).err()?;
                (refusal.kind() == ErrorKind::ConnectionRefused && self.power(node)? == "stopped")
                    .then_some(())
            });
        }
        assert_eq!(self.service(primary).unwrap()["vm_pid"], Value::Null);
    }
}
