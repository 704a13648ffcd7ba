//! The services under test. Each stores numbers and answers a one-line request with one line.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::Duration;

use crate::cluster::get_text;
use crate::connections::lan::LAN;

const REPOSITORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");

pub(super) trait Workload: Sync {
    /// Completes a `snapctl service add` command. Files that the service needs go into `directory`.
    fn define(&self, add: &mut Command, directory: &Path);
    /// The time allowed for each step of a recovery.
    fn recovery_timeout(&self) -> Duration;
    /// Prepares a service that has just started; repeated until it succeeds.
    fn initialize(&self, node: Ipv4Addr) -> io::Result<()>;
    fn connect(&self, node: Ipv4Addr) -> io::Result<Connection>;
    /// Succeeds only if the service acknowledged the write.
    fn write(&self, connection: &mut Connection, value: usize) -> io::Result<()>;
    fn read(&self, connection: &mut Connection) -> io::Result<Vec<usize>>;
}

/// `testdata/command-list` under the command driver.
pub(super) struct List;

impl Workload for List {
    fn define(&self, add: &mut Command, directory: &Path) {
        let build = Path::new(REPOSITORY).join("testdata/command-list/build");
        assert!(
            Command::new(build).arg(directory).status().unwrap().success(),
            "cannot build the list service"
        );
        add.args(["--forward", "8080", "--client-addresses=hidden", "--command-dir"]).arg(directory);
    }

    fn recovery_timeout(&self) -> Duration {
        Duration::from_secs(45)
    }

    fn initialize(&self, node: Ipv4Addr) -> io::Result<()> {
        self.read(&mut self.connect(node)?).map(drop)
    }

    fn connect(&self, node: Ipv4Addr) -> io::Result<Connection> {
        let timeout = Duration::from_secs(3);
        let stream = TcpStream::connect_timeout(&(node, 8080).into(), timeout)?;
        stream.set_read_timeout(Some(timeout))?;
        Ok(Connection { stream: BufReader::new(Box::new(stream)), process: None })
    }

    fn write(&self, connection: &mut Connection, value: usize) -> io::Result<()> {
        connection.execute(&value.to_string(), "ok")
    }

    fn read(&self, connection: &mut Connection) -> io::Result<Vec<usize>> {
        connection.query("list")
    }
}

/// PostgreSQL in the VM of `testdata/guest-db`, with `psql` as its client.
#[derive(Clone, Copy)]
pub(super) enum Postgres {
    /// Clients connect to a node.
    Forwarded,
    /// Clients connect to the guest's own address.
    Bridged,
}

impl Postgres {
    pub(super) const fn http_port(self) -> u16 {
        match self {
            Self::Forwarded => 8080,
            Self::Bridged => 80,
        }
    }

    pub(super) const fn smtp_port(self) -> u16 {
        match self {
            Self::Forwarded => 2525,
            Self::Bridged => 25,
        }
    }

    /// `timeout` applies to each response.
    pub(super) fn connect_with_timeout(node: Ipv4Addr, timeout: Duration) -> io::Result<Connection> {
        // Unlike a pipe, a socket has a read timeout.
        let (ours, theirs) = UnixStream::pair()?;
        ours.set_read_timeout(Some(timeout))?;
        let theirs = OwnedFd::from(theirs);
        let mut psql = Command::new("psql");
        psql.args(["--no-psqlrc", "--no-align", "--tuples-only", "--no-password", "--set=ON_ERROR_STOP=1"]);
        psql.arg(format!("hostaddr={node} port=5432 user=postgres dbname=postgres sslmode=disable"));
        psql.env("PGOPTIONS", "-c client_min_messages=error").env("LC_ALL", "C");
        let process = psql.stdin(theirs.try_clone()?).stdout(theirs.try_clone()?).stderr(theirs).spawn()?;
        Ok(Connection { stream: BufReader::new(Box::new(ours)), process: Some(process) })
    }
}

pub(crate) fn database_disk() -> PathBuf {
    let default = Path::new(REPOSITORY).join("target/guest-db");
    let disk = std::env::var_os("SUSTAIN_GUEST_DB_DIR").map_or(default, PathBuf::from).join("disk.raw");
    assert!(disk.exists(), "{} is missing: run `make guest-db`", disk.display());
    disk
}

/// Copies the database guest's disk into a directory, and turns off page table isolation and address randomisation.
/// Under emulation those make a message take Postfix seconds, which would hide the delays that the checkers judge.
pub(crate) fn copy_database_disk(directory: &Path) -> PathBuf {
    let disk = database_disk();
    let script = r#"mkdir -p "$1" && cp --sparse=always "$0" "$1/disk.raw" && cd "$1"
        root='disk.raw?offset=1048576'
        debugfs -R 'cat /boot/grub/grub.cfg' "$root" | sed '/^linux /s/$/ mitigations=off norandmaps/' > grub.cfg
        printf 'cd /boot/grub\nrm grub.cfg\nwrite grub.cfg grub.cfg\n' | debugfs -w -f - "$root"
        debugfs -R 'cat /boot/grub/grub.cfg' "$root" | grep norandmaps"#;
    sustain_testkit::process::output(Command::new("sh").args(["-ec", script]).arg(disk).arg(directory))
        .unwrap();
    directory.join("disk.raw")
}

/// Replays the journal of an ext4 image, and requires that nothing else needs a repair.
pub(crate) fn check_file_system(image: &Path, offset: u64) -> Result<(), String> {
    // e2fsck forgets an offset when it reopens the image after the replay, so it gets a copy of the partition.
    // Exit code 1 of the replay only says that it has changed the copy.
    let script = r#"PATH=$PATH:/usr/sbin; trap 'rm -f "$0.part"' EXIT
        dd if="$0" of="$0.part" bs=1M skip="$1" iflag=skip_bytes conv=sparse status=none
        e2fsck -p -E journal_only "$0.part" >&2 || [ $? = 1 ]
        e2fsck -fn "$0.part" >&2"#;
    let mut command = Command::new("sh");
    command.args(["-ec", script]).arg(image).arg(offset.to_string());
    sustain_testkit::process::output(&mut command).map(drop).map_err(|error| format!("e2fsck: {error}"))
}

impl Workload for Postgres {
    fn define(&self, add: &mut Command, directory: &Path) {
        match self {
            Self::Forwarded => add.args([
                "--forward",
                "5432",
                "--forward",
                "8080:80",
                "--forward",
                "2525:25",
                "--forward",
                "5433",
            ]),
            Self::Bridged => add.args(LAN),
        };
        add.arg("--disk").arg(copy_database_disk(directory));
    }

    fn recovery_timeout(&self) -> Duration {
        Duration::from_secs(120)
    }

    fn initialize(&self, node: Ipv4Addr) -> io::Result<()> {
        if !get_text((node, self.http_port()).into(), "/").is_some_and(|page| page.contains("nginx")) {
            return Err(io::Error::other("nginx does not answer"));
        }
        // No unique constraint: it would hide a request that is delivered twice.
        self.connect(node)?.execute("CREATE TABLE IF NOT EXISTS writes (value bigint);", "CREATE TABLE")
    }

    fn connect(&self, node: Ipv4Addr) -> io::Result<Connection> {
        Self::connect_with_timeout(node, Duration::from_secs(15))
    }

    fn write(&self, connection: &mut Connection, value: usize) -> io::Result<()> {
        connection.execute(&format!("INSERT INTO writes VALUES ({value});"), "INSERT 0 1")
    }

    fn read(&self, connection: &mut Connection) -> io::Result<Vec<usize>> {
        connection.query("SELECT string_agg(value::text, ' ') FROM writes;")
    }
}

trait Stream: Read + Write {}
impl<T: Read + Write> Stream for T {}

/// A connection to the service, direct or through a client program. It is unusable after an error.
pub(super) struct Connection {
    stream: BufReader<Box<dyn Stream>>,
    process: Option<Child>,
}

impl Connection {
    /// Connects to SQLite's shell in the database guest. `timeout` applies to each response.
    pub(super) fn to_sqlite(node: Ipv4Addr, timeout: Duration) -> io::Result<Self> {
        let stream = TcpStream::connect_timeout(&(node, 5433).into(), timeout)?;
        stream.set_read_timeout(Some(timeout))?;
        Ok(Self { stream: BufReader::new(Box::new(stream)), process: None })
    }

    fn request(&mut self, request: &str) -> io::Result<String> {
        self.stream.get_mut().write_all(format!("{request}\n").as_bytes())?;
        let mut reply = String::new();
        self.stream.read_line(&mut reply)?;
        if reply.pop() == Some('\n') { Ok(reply) } else { Err(io::ErrorKind::UnexpectedEof.into()) }
    }

    pub(super) fn execute(&mut self, request: &str, acknowledgement: &str) -> io::Result<()> {
        let reply = self.request(request)?;
        if reply == acknowledgement { Ok(()) } else { Err(io::Error::other(reply)) }
    }

    pub(super) fn query(&mut self, request: &str) -> io::Result<Vec<usize>> {
        let reply = self.request(request)?;
        let values: Result<_, _> = reply.split_whitespace().map(str::parse).collect();
        values.map_err(|_| io::Error::other(reply))
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        if let Some(process) = &mut self.process {
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}
