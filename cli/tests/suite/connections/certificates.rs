//! Caddy in a VM obtains certificates from Pebble through the shared ports 80 and 443. Everything runs in a network
//! namespace that has only loopback, so no public authority is reachable. `make test-connections SLICE=dns` runs it.

use std::fs;
use std::io::{self, Write};
use std::net::Ipv4Addr;
use std::path::Path;
use std::process::{Command, Stdio};

use serde_json::json;
use sustain_testkit::host::tool;
use sustain_testkit::network::Network;
use sustain_testkit::process::{Process, bound, output};

use super::service::{NAME, NODES, Service};
use super::shared_ports::Site;
use crate::support::{Bench, guest};

const CADDY: &str = "/usr/bin/caddy";

/// The node through which Pebble and the clients enter. The first node is the primary that fails.
const ENTRY: usize = 2;

/// Each name can pass only one kind of challenge, so that both ports are needed.
const NAMES: [&str; 2] = ["by-http.shop.test", "by-tls.shop.test"];

const CADDYFILE: &str = r#"{
    admin off
    storage file_system /data/state
}
(site) {
    tls {
        issuer acme {
            dir https://10.0.2.2:14000/dir
            test_dir https://10.0.2.2:14000/dir
            trusted_roots /data/pebble.pem
            {args.0}
        }
    }
    respond "{path} for {remote_host}"
}
by-http.shop.test {
    import site disable_tlsalpn_challenge
}
by-tls.shop.test {
    import site disable_http_challenge
}
"#;

/// Prepares a command that runs in the test's directory.
fn command(bench: &Bench, line: &str) -> Command {
    let mut words = line.split_whitespace();
    let mut command = bound(words.next().unwrap());
    command.args(words).current_dir(bench.folder.path());
    command.env_clear().env("PATH", "/usr/bin:/usr/sbin");
    command
}

/// Starts Pebble, and a name server that gives it the entry node's address for every name.
fn start_authority(bench: &Bench, entry: Ipv4Addr) -> [Process; 2] {
    let certify = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=pebble \
                   -addext subjectAltName=IP:10.0.2.2,IP:127.0.0.1 -keyout pebble.key -out pebble.pem";
    output(&mut command(bench, certify)).unwrap();
    let config = json!({ "pebble": {
        "listenAddress": "127.0.0.1:14000", "managementListenAddress": "127.0.0.1:15000",
        "certificate": "pebble.pem", "privateKey": "pebble.key", "httpPort": 80, "tlsPort": 443,
    }});
    bench.write("pebble.json", config.to_string().as_bytes());
    let names = command(
        bench,
        &format!("pebble-challtestsrv -defaultIPv4={entry} -defaultIPv6= -http01= -https01= -tlsalpn01="),
    );
    let mut pebble = command(bench, "pebble -config pebble.json -dnsserver 127.0.0.1:8053");
    pebble.env("PEBBLE_VA_NOSLEEP", "1").env("PEBBLE_WFE_NONCEREJECT", "0");
    [names, pebble].map(|mut command| Process::start(&mut command).unwrap())
}

/// Builds a disk for the counter guest with the host's Caddy and its libraries.
fn build_disk(bench: &Bench) {
    let root = bench.path("root");
    fs::create_dir(&root).unwrap();
    let libraries = output(tool("ldd").arg(CADDY)).unwrap();
    for file in libraries.split_whitespace().filter(|word| word.starts_with('/')).chain([CADDY]) {
        fs::copy(file, root.join(Path::new(file).file_name().unwrap())).unwrap();
    }
    fs::copy(bench.path("pebble.pem"), root.join("pebble.pem")).unwrap();
    fs::write(root.join("Caddyfile"), CADDYFILE).unwrap();
    output(&mut command(bench, "mke2fs -q -t ext4 -b 4096 -d root disk.raw 128M")).unwrap();
}

fn start_caddy(bench: &Bench, service: &Service) {
    build_disk(bench);
    let files = [
        format!("--disk={}", bench.path("disk.raw").display()),
        format!("--kernel={}", guest().join("vmlinuz").display()),
        format!("--initramfs={}", guest().join("initramfs.cpio.gz").display()),
    ];
    let options =
        "--memory 256M --durability sync --outbound --forward 80 --forward 443 --hostname *.shop.test";
    let options: Vec<&str> = options.split(' ').chain(files.iter().map(String::as_str)).collect();
    service.create_service(0, NAME, &options);
    service.wait_until_protected();
    service
        .shell("cd /data; HOME=/data setsid ./ld-linux* --library-path . ./caddy run </dev/null >log 2>&1 &");
}

/// Fetches a page, trusting only Pebble's root. Returns its text, followed by the server's certificates.
fn fetch(bench: &Bench, entry: Ipv4Addr, name: &str) -> io::Result<String> {
    let options = "-q -fsS -m 60 --cacert root.pem --interface 127.0.7.9 -w %{certs}";
    output(&mut command(bench, &format!("curl {options} --resolve {name}:443:{entry} https://{name}/page")))
}

#[test]
#[ignore = "needs root, Caddy and Pebble, and boots a VM; make test-connections SLICE=dns runs it"]
fn guest_obtains_certificates_through_shared_ports_and_keeps_them_in_a_failover() {
    let network = Network::unconnected(1).unwrap();
    network.run(0, &["ip", "link", "set", "lo", "up"]);
    network.enter(0);
    let bench = Bench::new();
    let mut service = Service::on_loopback();
    let entry = service.address(ENTRY as u8);
    let authority = start_authority(&bench, entry);
    for node in 0..NODES {
        service.allow(node, &["command-driver", "outbound", "outbound-host"]);
        service.start(node);
    }
    let get_root = "curl -q -fsS -m 60 --cacert pebble.pem -o root.pem https://127.0.0.1:15000/roots/0";
    service.until("Pebble", || output(&mut command(&bench, get_root)).ok());
    start_caddy(&bench, &service);
    let wiki = Site::create(&service, ENTRY, "wiki", "--forward 80 --forward 443:80 --hostname wiki.test");

    let before = NAMES.map(|name| service.until(name, || fetch(&bench, entry, name).ok()));
    for page in &before {
        assert!(page.starts_with("/page for 198.18.7.9") && page.contains("Pebble Intermediate"), "{page}");
    }
    drop(authority);
    let unknown = fetch(&bench, entry, "other.test").unwrap_err().to_string();
    assert!(unknown.contains("unrecognized name"), "{unknown}");

    let [name, _] = NAMES;
    let connect = format!(
        "openssl s_client -quiet -CAfile root.pem -verify_return_error -servername {name} {entry}:443"
    );
    let responses = fs::File::create(bench.path("responses")).unwrap();
    let mut lasting = command(&bench, &connect).stdin(Stdio::piped()).stdout(responses).spawn().unwrap();
    let mut requests = lasting.stdin.take().unwrap();
    let mut ask = |service: &Service, path: &str| {
        write!(requests, "GET {path} HTTP/1.1\r\nHost: {name}\r\n\r\n").unwrap();
        service.until(path, || fs::read_to_string(bench.path("responses")).unwrap().find(path));
    };
    ask(&service, "/before");
    service.wait_until_protected();
    assert_eq!(service.primary(), 0);
    service.kill(0);

    // These clients arrive while there is no primary, and get only one attempt.
    assert_eq!(NAMES.map(|name| service.expect(name, fetch(&bench, entry, name))), before);
    ask(&service, "/after");
    for port in [80, 443] {
        wiki.visit(&service, service.entry(ENTRY, port), "wiki.test");
    }
    lasting.kill().unwrap();
    lasting.wait().unwrap();
}
