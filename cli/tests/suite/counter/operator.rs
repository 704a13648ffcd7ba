//! The commands that an operator may try on a degraded service. None of them accepts a loss, so none may cause one.

#![expect(clippy::print_stdout, reason = "a test that fails shows the outcome of each command")]

use std::process::{Output, Stdio};

use crate::cluster::Cluster;
use crate::support::run_of;

/// A command that has not ended by then is interrupted, as an operator would. Many wait long for a primary.
const PATIENCE_SECONDS: &str = "25";

/// The commands that replace the guest's memory, if they find a primary.
pub(crate) const POWER: &[&str] = &[
    "service stop SERVICE --yes",
    "service start SERVICE",
    "service restart SERVICE --yes --force",
    "service cold-boot SERVICE --yes",
    "rollback SERVICE --to latest --yes --force --cold-boot",
];

/// The commands that leave a running guest and its mode as they are.
pub(crate) const UPKEEP: &[&str] = &[
    "service take-over SERVICE --yes",
    "service update SERVICE --appliance",
    "move SERVICE NODE --timeout 5",
    "copy SERVICE NODE --timeout 5",
    "resolve SERVICE --keep SNAPSHOT --force --timeout 5",
    "declare-lost SERVICE SNAPSHOT",
    "pin SNAPSHOT --name tried",
    "unpin tried",
    "key change SERVICE",
    "key forget SERVICE",
    "upgrade --yes",
    "push SERVICE --region REGION",
    "rebase SERVICE",
    "gc SERVICE --keep-last 1",
    "archive run",
];

/// These commands make the service asynchronous where they can, and then try to start it in that mode.
pub(crate) const TO_ASYNC: &[&str] = &[
    "service set SERVICE --durability async --timeout 1",
    "service set SERVICE --durability async --timeout 1 --force",
    "service take-over SERVICE --yes",
];

/// These commands end and restart the service's task on every node that they reach.
pub(crate) const DELETION: &[&str] = &[
    "service delete SERVICE --yes --force",
    "service undelete SERVICE --force",
    "service take-over SERVICE --yes",
];

pub(crate) const TO_SYNC: &str = "service set SERVICE --durability sync --force --timeout 1";

/// Gives commands to some members of a cluster.
pub(crate) struct Operator<'a> {
    pub(crate) cluster: &'a Cluster,
    pub(crate) service: &'a str,
    /// The first of them must store snapshots.
    pub(crate) nodes: &'a [usize],
}

impl Operator<'_> {
    /// The newest snapshot of the first node.
    fn snapshot(&self) -> String {
        let log = self.cluster.try_at(self.nodes[0], &["log", self.service]).unwrap();
        let newest = log.as_array().unwrap().iter().max_by_key(|one| one["seq"].as_u64()).unwrap();
        newest["id"].as_str().unwrap().to_owned()
    }

    /// Runs a command at a node. It may fail, but must be well-formed and must not crash.
    pub(crate) fn run(&self, node: usize, line: &str) -> Output {
        let words = line.split(' ').map(|word| match word {
            "SERVICE" => self.service.to_owned(),
            "NODE" => format!("node-{}", self.nodes[0] + 1),
            "SNAPSHOT" => self.snapshot(),
            "REGION" => format!("disk0={}", self.cluster.config(node).display()),
            word => word.to_owned(),
        });
        let mut command = run_of("timeout".as_ref());
        command.arg(PATIENCE_SECONDS).arg(&self.cluster.programs[0]).args(words);
        let output =
            command.arg("--config").arg(self.cluster.config(node)).stdin(Stdio::null()).output().unwrap();
        let errors = String::from_utf8_lossy(&output.stderr);
        println!(
            "node-{}: `{line}`: {} {}",
            node + 1,
            output.status,
            errors.lines().next().unwrap_or_default()
        );
        assert!(!errors.contains("try '--help'") && !errors.contains("panicked"), "`{line}`: {errors}");
        output
    }

    /// Runs each command at each node, one after another.
    pub(crate) fn in_turn(&self, lines: &[&str]) {
        for line in lines {
            for node in self.nodes {
                self.run(*node, line);
            }
        }
    }

    /// Runs all commands at the same time, because many of them wait for a primary.
    pub(crate) fn at_once(&self, lines: &[&str]) {
        std::thread::scope(|scope| {
            for line in lines {
                scope.spawn(|| self.in_turn(&[line]));
            }
        });
    }

    /// Tries every command on a service that cannot serve.
    pub(crate) fn try_everything(&self) {
        self.at_once(&[POWER, UPKEEP].concat());
        self.in_turn(&[TO_ASYNC, DELETION].concat());
    }
}
