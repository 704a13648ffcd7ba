//! The mail guest and its load generator, postal, as in the paper.

use std::fs::File;
use std::io::{BufRead, BufReader};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use sustain_proto::ServiceName;
use sustain_vmdriver::{DiskSpec, MachineSpec, PortForward, Vm};

use crate::Outcome;

/// With one CPU, the emulated guest reaches only a third of the paper's load.
pub(crate) const CPUS: u32 = 2;
/// The guest boots within 25 to 50 s under emulation.
const BOOT_TIMEOUT: Duration = Duration::from_secs(240);
/// Timeout of each connection attempt.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// The spec of the mail guest, with its ports forwarded.
pub(crate) fn spec(guest: &Path, memory_mib: u64) -> Outcome<MachineSpec> {
    let mut spec = MachineSpec::with_kernel(ServiceName::new("bench-mail")?, guest.join("vmlinuz"));
    spec.accel = serde_json::from_value(sustain_testkit::accel::name().into())?;
    spec.initramfs = Some(guest.join("initramfs.cpio.gz"));
    spec.memory_bytes = memory_mib << 20;
    spec.cpus = CPUS;
    spec.disk = Some(DiskSpec { image: guest.join("disk.raw") });
    for guest_port in [25, 143] {
        spec.forwards.push(PortForward { host: "127.0.0.1:0".parse()?, guest_port });
    }
    Ok(spec)
}

/// The host address of a guest port.
pub(crate) fn port(vm: &dyn Vm, guest_port: u16) -> Outcome<SocketAddr> {
    let found = vm.forwards().iter().find(|forward| forward.guest_port == guest_port);
    Ok(found.ok_or("the VM forwards no such port")?.host)
}

/// Finds the disk server in the parent of this executable's directory.
pub(crate) fn disk_server() -> Outcome<PathBuf> {
    let program = std::env::current_exe()?;
    let dir = program.ancestors().nth(2).ok_or("cannot find this executable's directory")?;
    let server = dir.join("sustain-disk-server");
    if server.exists() { Ok(server) } else { Err(format!("{} is missing", server.display()).into()) }
}

/// A running postal process, killed on drop.
pub(crate) struct Load {
    process: Child,
    /// Its output, one line per minute.
    pub(crate) log: PathBuf,
}

impl Load {
    /// Starts sending `rate` mails per minute.
    pub(crate) fn start(smtp: SocketAddr, rate: u32, scratch: &Path) -> Outcome<Self> {
        std::fs::write(scratch.join("users"), "user1@mail.test\nuser2@mail.test\n")?;
        let log = scratch.join("postal.out");
        // As in the paper: mails of up to 10 KB of random text.
        let mut command = Command::new("postal");
        command.args(["-m", "10", "-t", "5", "-c", "3", "-r", &rate.to_string()]);
        command.arg(format!("[{}]{}", smtp.ip(), smtp.port())).arg("users");
        // postal writes its own log to the working directory.
        command.current_dir(scratch);
        command.stdin(Stdio::null()).stdout(File::create(&log)?).stderr(Stdio::null());
        let process = command.spawn().map_err(|error| format!("postal: {error}: apt-get install postal"))?;
        Ok(Self { process, log })
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Reads one line.
pub(crate) fn read_line(lines: &mut BufReader<TcpStream>) -> std::io::Result<String> {
    let mut line = String::new();
    match lines.read_line(&mut line)? {
        0 => Err(std::io::ErrorKind::UnexpectedEof.into()),
        _ => Ok(line),
    }
}

fn with_timeout(stream: TcpStream) -> std::io::Result<TcpStream> {
    stream.set_read_timeout(Some(CONNECT_TIMEOUT))?;
    Ok(stream)
}

/// Waits for the mail server's banner.
pub(crate) fn wait_for_banner(smtp: SocketAddr) -> Outcome<()> {
    let deadline = Instant::now() + BOOT_TIMEOUT;
    while Instant::now() < deadline {
        let line = TcpStream::connect_timeout(&smtp, CONNECT_TIMEOUT)
            .and_then(with_timeout)
            .and_then(|stream| read_line(&mut BufReader::new(stream)));
        if line.is_ok_and(|line| line.starts_with("220 ")) {
            return Ok(());
        }
        std::thread::sleep(Duration::from_millis(50));
    }
    Err("the mail server did not start".into())
}
