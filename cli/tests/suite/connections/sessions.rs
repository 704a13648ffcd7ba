//! Sessions of PostgreSQL, OpenSSH and nginx in the database guest, while nodes fail.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::process::Command;
use std::time::{Duration, Instant};

use sustain_testkit::process::{Process, output};

use super::service::{HTTP, POSTGRES, SSH, Service, TIMEOUT};
use crate::support::Bench;

/// The node with the lowest priority.
const ENTRY: usize = 2;
const FAILOVERS: usize = 10;
/// The download advances by this much before and after each change of the primary.
const STEP_BYTES: u64 = 1 << 20;
/// More than all buffers between nginx and its client hold, so this part comes from the last primary.
const REST_BYTES_MIN: u64 = 24 << 20;
/// The connections of a node are reset after it has been away for 10 s.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(40);

/// A client program that answers each line with one line, and does not reconnect.
pub(super) struct Dialogue {
    stream: BufReader<UnixStream>,
    _process: Process,
}

impl Dialogue {
    fn start(mut command: Command) -> Self {
        // Unlike a pipe, a socket has a read timeout.
        let (ours, theirs) = UnixStream::pair().unwrap();
        ours.set_read_timeout(Some(TIMEOUT)).unwrap();
        let end = || OwnedFd::from(theirs.try_clone().unwrap());
        let process = Process::start(command.stdin(end()).stdout(end()).stderr(end())).unwrap();
        Self { stream: BufReader::new(ours), _process: process }
    }

    pub(super) fn psql(entry: SocketAddr) -> Self {
        let mut psql = Command::new("psql");
        psql.args(["--no-psqlrc", "--no-align", "--tuples-only", "--no-password", "--set=ON_ERROR_STOP=1"]);
        let (address, port) = (entry.ip(), entry.port());
        psql.arg(format!("hostaddr={address} port={port} user=postgres dbname=postgres sslmode=disable"));
        Self::start(psql)
    }

    /// Authorises a new key in the guest, and starts a shell with it.
    pub(super) fn ssh(service: &Service, bench: &Bench, entry: SocketAddr) -> Self {
        let key = bench.path("key");
        output(
            Command::new("ssh-keygen").args(["-q", "-t", "ed25519", "-N", "", "-C", "test", "-f"]).arg(&key),
        )
        .unwrap();
        let public = std::fs::read_to_string(key.with_extension("pub")).unwrap();
        service.shell(&format!("mkdir -p /root/.ssh; echo '{public}' > /root/.ssh/authorized_keys"));
        let mut ssh = Command::new("ssh");
        ssh.args(["-T", "-F", "none", "-p", &entry.port().to_string(), "-i"]).arg(key);
        ssh.args(["-oBatchMode=yes", "-oIdentityAgent=none", "-oLogLevel=error"]);
        ssh.args(["-oStrictHostKeyChecking=no", "-oUserKnownHostsFile=/dev/null"]);
        ssh.args([&format!("root@{}", entry.ip()), "sh"]);
        Self::start(ssh)
    }

    pub(super) fn send(&mut self, service: &Service, request: &str) {
        service.expect(request, writeln!(self.stream.get_mut(), "{request}"));
    }

    fn receive(&mut self, service: &Service) -> String {
        let mut reply = String::new();
        service.expect("a reply", self.stream.read_line(&mut reply));
        reply.trim_end().to_owned()
    }

    pub(super) fn expect_reply(&mut self, service: &Service, expected: &str) {
        assert_eq!(self.receive(service), expected, "{}", service.logs());
    }

    pub(super) fn expect(&mut self, service: &Service, request: &str, expected: &str) {
        self.send(service, request);
        self.expect_reply(service, expected);
    }
}

/// A large file that is read from nginx in steps.
struct Download {
    response: BufReader<TcpStream>,
    body: Vec<u8>,
    /// The output of `sha256sum` in the guest.
    checksum: String,
}

impl Download {
    fn start(service: &Service) -> Self {
        let checksum = service.shell("seq 7000000 | tee /var/www/html/numbers | sha256sum");
        let mut stream = TcpStream::connect(service.entry(ENTRY, HTTP)).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        stream.write_all(b"GET /numbers HTTP/1.0\r\n\r\n").unwrap();
        let mut response = BufReader::new(stream);
        let lines = response.by_ref().lines().map(|line| service.expect("the response's head", line));
        let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
        assert_eq!(head[0], "HTTP/1.1 200 OK");
        Self { response, body: Vec::new(), checksum }
    }

    fn advance(&mut self, service: &Service) {
        let result = io::copy(&mut self.response.by_ref().take(STEP_BYTES), &mut self.body);
        assert_eq!(service.expect("the download", result), STEP_BYTES, "{}", service.logs());
    }

    fn finish(mut self, service: &Service, bench: &Bench) {
        let rest = service.expect("the rest of the download", io::copy(&mut self.response, &mut self.body));
        assert!(rest >= REST_BYTES_MIN, "only {rest} bytes were left");
        let file = bench.write("numbers", &self.body);
        let checksum = output(Command::new("sha256sum").arg(file)).unwrap();
        assert_eq!(checksum[..64], self.checksum[..64]);
    }
}

#[test]
#[ignore = "needs the database guest; make test-connections runs it"]
#[expect(clippy::print_stdout, reason = "measurements, shown by --nocapture")]
fn guest_keeps_a_transaction_a_login_and_a_download_through_ten_failovers() {
    let bench = Bench::new();
    let mut service = Service::database_on_loopback();
    let mut download = Download::start(&service);
    let mut login = Dialogue::ssh(&service, &bench, service.entry(ENTRY, SSH));
    login.expect(&service, "n=0; echo $n", "0");
    let mut transaction = Dialogue::psql(service.entry(ENTRY, POSTGRES));
    // No unique constraint: it would hide a statement that is delivered twice.
    transaction.expect(&service, "CREATE TABLE steps (step int);", "CREATE TABLE");
    transaction.expect(&service, "BEGIN;", "BEGIN");

    let changes = [&["kill"; FAILOVERS][..], &["move", "shutdown"]].concat();
    for (step, change) in (1..).zip(&changes) {
        service.wait_until_protected();
        let primary = service.primary_other_than(ENTRY);
        // The change finds all three at work.
        download.advance(&service);
        transaction.send(&service, &format!("INSERT INTO steps SELECT {step} FROM pg_sleep(0.2);"));
        login.send(&service, "sleep 0.2; n=$((n + 1)); echo $n");
        let started = Instant::now();
        match *change {
            "kill" => service.kill(primary),
            "move" => service.move_to(1 - primary),
            _ => service.shut_down(primary),
        }
        transaction.expect_reply(&service, "INSERT 0 1");
        login.expect_reply(&service, &step.to_string());
        // These can only be answered by the next primary.
        transaction.expect(&service, "SELECT count(*) FROM steps;", &step.to_string());
        login.expect(&service, "echo $n", &step.to_string());
        println!("{step:>2}. {change} of node-{}: answered after {:.1?}", primary + 1, started.elapsed());
        download.advance(&service);
        if service.nodes[primary].is_none() {
            service.start(primary);
        }
    }

    let mut observer = Dialogue::psql(service.entry(service.primary(), POSTGRES));
    let query = "SELECT string_agg(step::text, ' ' ORDER BY step) || '.' FROM steps;";
    observer.expect(&service, "SELECT count(*) FROM steps;", "0");
    transaction.expect(&service, "COMMIT;", "COMMIT");
    let steps: Vec<String> = (1..=changes.len()).map(|step| step.to_string()).collect();
    observer.expect(&service, query, &(steps.join(" ") + "."));
    download.finish(&service, &bench);

    service.wait_until_protected();
    println!(
        "a lock was released {:.1?} after its entry node was killed",
        release_lock(&mut service, transaction)
    );
}

/// Kills the entry node of a session that holds a lock. Returns the time until another session has the lock.
fn release_lock(service: &mut Service, mut holder: Dialogue) -> Duration {
    const LOCK: &str = "SELECT pg_try_advisory_lock(1);";
    let mut waiter = Dialogue::psql(service.entry(service.primary_other_than(ENTRY), POSTGRES));
    holder.expect(service, LOCK, "t");
    waiter.expect(service, LOCK, "f");
    service.kill(ENTRY);
    let killed = Instant::now();
    service.wait_up_to(RELEASE_TIMEOUT, "the lock", || {
        waiter.send(service, LOCK);
        (waiter.receive(service) == "t").then_some(())
    });
    killed.elapsed()
}
