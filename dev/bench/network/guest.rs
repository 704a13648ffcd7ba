//! The guest's disk with the benchmark's files, and a copy of the guest under plain QEMU.

use std::fs;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use sustain_testkit::cluster::try_wait;
use sustain_testkit::http;
use sustain_testkit::process::{Process, output};

use crate::Outcome;
use crate::database::{Database, TIMEOUT};
use crate::options::Options;
use crate::places::Host;

/// Where plain QEMU accepts nginx's clients.
pub(crate) const PLAIN_ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 8081);
const PLAIN_DATABASE_PORT: u16 = 5433;

/// The contents of `/small`.
pub(crate) const SMALL: &[u8] = &[b'x'; 100];
const NOISE_BYTES: usize = 16 << 20;
const NGINX: &[u8] = b"access_log off; keepalive_requests 1000000;\n";
/// Where `testdata/guest-db/build` starts the file system.
const PARTITION_OFFSET: u64 = 1 << 20;

/// The options that plain QEMU takes from the service's.
const SHARED_OPTIONS: [&str; 5] = ["-machine", "-accel", "-cpu", "-smp", "-m"];
const DEVICES: &str = "-nodefaults -display none -serial stdio -device virtio-net-pci,netdev=net,romfile= \
    -device virtio-blk-pci,drive=disk -device virtio-rng-pci -device VGA,romfile=";

/// The contents of `/noise`, which do not compress.
pub(crate) fn noise() -> Vec<u8> {
    sustain_testkit::random::noise(1, NOISE_BYTES)
}

/// Copies the disk into `directory`, and adds the files. Plain QEMU has no guest agent that could do so later.
pub(crate) fn prepare_disk(original: &Path, noise: &[u8], directory: &Path) -> Outcome<PathBuf> {
    let disk = directory.join("disk.raw");
    output(Command::new("cp").arg("--sparse=always").arg(original).arg(&disk))?;
    let files = [
        ("/var/www/html/noise", noise),
        ("/var/www/html/small", SMALL),
        ("/etc/nginx/conf.d/bench.conf", NGINX),
    ];
    for (path, contents) in files {
        fs::write(directory.join("file"), contents)?;
        for request in [format!("write file {path}"), format!("set_inode_field {path} mode 0100644")] {
            let device = format!("disk.raw?offset={PARTITION_OFFSET}");
            output(Command::new("debugfs").current_dir(directory).args(["-w", "-R", &request, &device]))?;
        }
    }
    fs::File::open(&disk)?.sync_all()?;
    Ok(disk)
}

/// The guest under plain QEMU. Dropping it kills QEMU.
pub(crate) struct Plain {
    /// The options that it has in common with the service.
    pub(crate) machine: Vec<String>,
    _qemu: Process,
}

impl Plain {
    /// Boots the guest on the same machine as the QEMU process `model`, and waits until it has started.
    pub(crate) fn boot(options: &Options, host: Host<'_>, model: u64) -> Outcome<Self> {
        let line = fs::read_to_string(format!("/proc/{model}/cmdline"))?;
        let mut machine = Vec::new();
        for name in SHARED_OPTIONS {
            let value = line.split('\0').skip_while(|word| *word != name).nth(1);
            let value = value.ok_or_else(|| format!("the service's QEMU has no option {name}"))?;
            // The machine's properties refer to objects that only the service has.
            let kind = value.split_once(',').filter(|_| name == "-machine").map(|(kind, _)| kind);
            machine.extend([name, kind.unwrap_or(value)].map(String::from));
        }
        let mut qemu = host.command("setpriv");
        qemu.args(["--pdeathsig", "KILL", "--", "qemu-system-x86_64"]);
        qemu.args(&machine).args(DEVICES.split_whitespace());
        let server = SocketAddr::new(PLAIN_ADDRESS.ip(), PLAIN_DATABASE_PORT);
        let forwards = format!("hostfwd=tcp:{PLAIN_ADDRESS}-:80,hostfwd=tcp:{server}-:5432");
        qemu.args(["-netdev", &format!("user,id=net,ipv6=off,{forwards}")]);
        let disk = options.disk.with_file_name("plain.raw");
        output(Command::new("cp").arg("--sparse=always").arg(&options.disk).arg(&disk))?;
        fs::File::open(&disk)?.sync_all()?;
        qemu.args(["-drive", &format!("id=disk,if=none,format=raw,file={}", disk.display())]);
        let qemu = Process::start_logged(&mut qemu, &options.scratch.join("qemu.log"))?;
        Database { host, server }.initialize()?;
        let visit = || host.run(|| http::get(PLAIN_ADDRESS, "/", Duration::from_secs(30))?.text()).ok();
        try_wait(TIMEOUT, "nginx under plain QEMU", visit)?;
        Ok(Self { machine, _qemu: qemu })
    }
}
