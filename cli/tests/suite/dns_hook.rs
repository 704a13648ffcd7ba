//! A DNS name that follows the primary, served by a real BIND. `make test-connections SLICE=dns` runs it.

use std::fs;
use std::net::UdpSocket;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use crate::cluster::Cluster;
use crate::command_failover::{example, planned};
use crate::support::Bench;

const ZONE: &str = "$TTL 60
@ SOA ns.example.org. admin.example.org. ( 1 60 60 600 10 )
@ NS ns.example.org.
ns A 127.0.0.1
";

/// A BIND process, killed on drop.
struct Bind {
    process: Child,
    port: u16,
}

impl Drop for Bind {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

impl Bind {
    fn start(bench: &Bench) -> Self {
        let key = Command::new("tsig-keygen").arg("mail").output().unwrap();
        fs::write(bench.path("mail.key"), &key.stdout).unwrap();
        fs::write(bench.path("zone"), ZONE).unwrap();
        // The port is free now, and unlikely to be taken before BIND starts.
        let port = UdpSocket::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
        let directory = bench.folder.path().display();
        let config = format!(
            "{key}\noptions {{ directory \"{directory}\"; pid-file \"{directory}/pid\";
             session-keyfile \"{directory}/session\";
             listen-on port {port} {{ 127.0.0.1; }}; listen-on-v6 {{ none; }}; recursion no; }};
             controls {{ }};
             zone \"example.org\" {{ type master; file \"zone\"; allow-update {{ key mail; }}; }};\n",
            key = String::from_utf8_lossy(&key.stdout)
        );
        fs::write(bench.path("named.conf"), config).unwrap();
        let log = fs::File::create(bench.path("log")).unwrap();
        let mut named = Command::new("named");
        named.args(["-g", "-c"]).arg(bench.path("named.conf")).stdin(Stdio::null());
        let process = named.stdout(Stdio::null()).stderr(log).spawn().unwrap();
        Self { process, port }
    }

    fn address_of(&self, name: &str) -> Option<String> {
        let mut dig = Command::new("dig");
        dig.args(["+short", "+time=1", "+tries=1", "@127.0.0.1", "-p", &self.port.to_string(), name, "A"]);
        let output = dig.output().unwrap();
        let reported = String::from_utf8_lossy(&output.stdout).trim().to_owned();
        (output.status.success() && !reported.is_empty()).then_some(reported)
    }
}

#[test]
#[ignore = "needs BIND; make test-connections SLICE=dns runs it"]
fn a_name_resolves_to_the_next_primary() {
    let bench = Bench::new();
    let bind = Bind::start(&bench);
    let mut cluster: Cluster = planned(&example(&bench));
    let program = Path::new(env!("CARGO_MANIFEST_DIR")).join("../packaging/hooks/dns");
    let (program, key) = (program.display().to_string(), bench.path("mail.key").display().to_string());
    let server = format!("127.0.0.1:{}", bind.port);
    let hook = [program.as_str(), &server, "example.org", "mail.example.org", &key];
    for node in 0..4 {
        let path = cluster.config(node);
        let config = fs::read_to_string(&path).unwrap();
        let hooked =
            config.replace("driver = \"command\"", &format!("hook = {hook:?}\ndriver = \"command\""));
        fs::write(&path, hooked).unwrap();
        cluster.spawn(node as u8);
    }
    let first = cluster.server(None);
    let resolves_to = |cluster: &Cluster, node: usize| {
        let address = cluster.address(node as u8).to_string();
        cluster.wait("the name to resolve to the primary", || {
            bind.address_of("mail.example.org").filter(|found| *found == address)
        });
    };
    resolves_to(&cluster, first);
    cluster.wait_for_durability(first);
    cluster.kill(first);
    let next = cluster.server(Some(first));
    resolves_to(&cluster, next);
}
