//! Services that `snapctl service create` makes, and nodes that join a running [`Cluster`].

use std::fs;
use std::path::Path;

use serde_json::Value;

use crate::accel;
use crate::cluster::Cluster;
use crate::process::{output, run_of};

impl Cluster {
    /// Sets `allow` in a node's configuration. A running node needs SIGHUP.
    pub fn allow(&self, node: usize, consents: &[&str]) {
        let text = fs::read_to_string(self.config(node)).unwrap();
        let rest: Vec<&str> = text.lines().filter(|line| !line.starts_with("allow = ")).collect();
        fs::write(self.config(node), format!("allow = {consents:?}\n{}\n", rest.join("\n"))).unwrap();
    }

    /// Waits until a node reaches all running nodes, then runs `snapctl service create` there and returns its output.
    /// A VM is asynchronous unless the options have `--durability`, and programs see their clients on loopback.
    pub fn create_service(&self, node: usize, name: &str, options: &[&str]) -> Value {
        self.wait_for_peers(node);
        let is_decided = options.contains(&"--durability") || options.contains(&"--command-dir");
        let mode: &[&str] = if is_decided { &[] } else { &["--durability", "async"] };
        let mut arguments = [&["service", "create", name], mode, options].concat();
        if options.contains(&"--command-dir")
            && !options.iter().any(|it| it.starts_with("--client-addresses"))
        {
            arguments.push("--client-addresses=hidden");
        }
        if accel::requested().is_some()
            && !options.iter().any(|it| it.starts_with("--accel") || *it == "--command-dir")
        {
            arguments.extend(["--accel", accel::name()]);
        }
        let created = self.try_at(node, &arguments);
        created.unwrap_or_else(|error| panic!("{error}\n{}", self.logs()))
    }

    /// Creates the counter of [`copy_example`](crate::example::copy_example) on the port that [`Cluster::ask`] uses.
    /// The nodes must [allow](Cluster::allow) `command-driver`.
    pub fn create_example(&self, node: usize, name: &str, programs: &Path, options: &[&str]) -> Value {
        let usual = ["--command-dir", programs.to_str().unwrap(), "--forward", "8080:80"];
        let interval: &[&str] = if options.contains(&"--interval") { &[] } else { &["--interval", "250ms"] };
        self.create_service(node, name, &[&usual, interval, options].concat())
    }

    /// Waits until a node reaches exactly the other nodes that run.
    pub fn wait_for_peers(&self, node: usize) {
        let others = self.nodes.iter().flatten().count() - 1;
        self.wait("the peers", || {
            let status = self.admin(node, "/v1/status").ok()?;
            let reachable =
                status["peers"].as_array()?.iter().filter(|peer| peer["reachable"] == true).count();
            (reachable == others).then_some(())
        });
    }

    /// Joins a new node through `inviter`, with options for `snapctl invite`, and returns its number. The node is not
    /// started.
    pub fn join_node(&mut self, inviter: usize, options: &[&str]) -> u8 {
        let invited = self.wait("an invitation", || self.at(inviter, &[&["invite"], options].concat()));
        let number = u8::try_from(self.nodes.len()).unwrap();
        let (name, address) = (format!("node-{}", number + 1), format!("{}:7411", self.address(number)));
        let mut join = run_of(&self.programs[inviter]);
        join.args([
            "join",
            invited["token"].as_str().unwrap(),
            "--name",
            &name,
            "--address",
            &address,
            "--dir",
        ]);
        output(join.arg(self.config(number.into()).parent().unwrap())).unwrap();
        self.nodes.push(None);
        number
    }
}
