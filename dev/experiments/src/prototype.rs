//! The paper's snapshot method, applied to the same guest: pause the VM, save everything, compute the delta from the
//! base with a general-purpose tool, and resume.
//!
//! As in the paper's monitor, memory is a file and the disk is an overlay on an image that all nodes have. Saving is
//! therefore a copy, and unchanged disk blocks cost nothing.

use std::fs::{self, File};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use serde_json::{Value, json};
use sustain_testkit::process::{Process, bound, output};

use crate::mail::{CPUS, MEMORY_MIB, MailGuest};

/// The parts of a state.
pub const PARTS: [&str; 3] = ["memory", "disk", "devices"];
const PAGE_BYTES: usize = 4_096;
/// The amount compared at a time.
const BATCH_BYTES: usize = 256 * PAGE_BYTES;
const GUEST_PORTS: [u16; 2] = [25, 110];
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// A VM that is saved by the paper's method. Dropping it kills it and removes its files.
#[derive(Debug)]
pub struct Prototype {
    qemu: Process,
    control: BufReader<UnixStream>,
    directory: PathBuf,
    addresses: Vec<SocketAddr>,
}

/// One snapshot.
#[derive(Debug, Clone, Copy)]
pub struct Taken {
    /// The guest's pause, which lasts for the whole snapshot.
    pub pause: Duration,
    /// The part of the pause spent saving. The rest is spent computing the delta.
    pub saving: Duration,
    /// The bytes in pages of memory, disk and devices that differ from the base.
    pub changed_bytes: [u64; 3],
    /// The sizes of the deltas.
    pub difference_bytes: [u64; 3],
}

impl Prototype {
    /// Boots the guest.
    ///
    /// # Errors
    /// If QEMU does not start.
    pub fn start(guest: &MailGuest, scratch: &Path) -> anyhow::Result<Self> {
        let directory = scratch.join("prototype");
        // A killed run may have left files.
        let _ = fs::remove_dir_all(&directory);
        fs::create_dir_all(&directory)?;
        let disk = directory.join("disk-now");
        let mut create = Command::new("qemu-img");
        // Small clusters keep the overlay small.
        create.args(["create", "-q", "-f", "qcow2", "-F", "raw", "-o", "cluster_size=4k", "-b"]);
        output(create.arg(guest.file("disk.raw")?).arg(&disk))?;
        let listener = UnixListener::bind(directory.join("control"))?;
        // These ports are free now, and unlikely to be taken before QEMU starts.
        let free = || Ok(TcpListener::bind("127.0.0.1:0")?.local_addr()?);
        let addresses = GUEST_PORTS.iter().map(|_| free()).collect::<anyhow::Result<Vec<_>>>()?;
        let mut command = command(guest, &directory, &disk, &addresses)?;
        let log = File::create(directory.join("log"))?;
        let mut qemu = Process::start(command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log))?;
        let control = BufReader::new(accept(&listener, &mut qemu, &directory)?);
        let mut prototype = Self { qemu, control, directory, addresses };
        prototype.execute("qmp_capabilities", &json!({}))?;
        Ok(prototype)
    }

    /// The host address of one of the guest's ports.
    #[must_use]
    pub fn port(&self, guest_port: u16) -> Option<SocketAddr> {
        let place = GUEST_PORTS.iter().position(|port| *port == guest_port)?;
        self.addresses.get(place).copied()
    }

    fn execute(&mut self, command: &str, arguments: &Value) -> anyhow::Result<()> {
        let line = json!({ "execute": command, "arguments": arguments });
        writeln!(self.control.get_mut(), "{line}")?;
        loop {
            let mut line = String::new();
            ensure!(self.control.read_line(&mut line)? > 0, "QEMU exited during {command}");
            let message: Value = serde_json::from_str(&line)?;
            if let Some(error) = message.get("error") {
                bail!("QEMU refused {command}: {error}");
            }
            if message.get("return").is_some() {
                return Ok(());
            }
        }
    }

    /// The guest's memory, which is an anonymous file in QEMU.
    fn memory(&self) -> anyhow::Result<File> {
        for entry in fs::read_dir(format!("/proc/{}/fd", self.qemu.id()))? {
            let path = entry?.path();
            if fs::read_link(&path).is_ok_and(|link| link.to_string_lossy().starts_with("/memfd:memory")) {
                return Ok(File::open(path)?);
            }
        }
        bail!("QEMU has no memory file")
    }

    fn save(&mut self, name: &str) -> anyhow::Result<()> {
        let file = |part: &str| self.directory.join(format!("{part}-{name}"));
        std::io::copy(&mut self.memory()?, &mut File::create(file("memory"))?)?;
        fs::copy(self.directory.join("disk-now"), file("disk"))?;
        let devices = file("devices");
        // This saves the state of all devices, without memory.
        self.execute("xen-save-devices-state", &json!({ "filename": devices, "live": false }))
    }

    /// Saves the state that all later ones are compared with.
    ///
    /// # Errors
    /// If QEMU or the disk fails.
    pub fn save_base(&mut self) -> anyhow::Result<()> {
        self.execute("stop", &json!({}))?;
        self.save("base")?;
        self.execute("cont", &json!({}))
    }

    /// Takes one snapshot.
    ///
    /// # Errors
    /// If QEMU, the disk or the tool fails.
    pub fn take(&mut self) -> anyhow::Result<Taken> {
        let started = Instant::now();
        self.execute("stop", &json!({}))?;
        self.save("new")?;
        let saving = started.elapsed();
        let mut difference_bytes = [0; 3];
        for (part, bytes) in PARTS.iter().zip(&mut difference_bytes) {
            *bytes = self.difference(part)?;
        }
        self.execute("cont", &json!({}))?;
        let pause = started.elapsed();
        // The pages are counted after the guest has resumed.
        let mut changed_bytes = [0; 3];
        for (part, bytes) in PARTS.iter().zip(&mut changed_bytes) {
            *bytes = changed(&self.state(part, "base"), &self.state(part, "new"))?;
        }
        Ok(Taken { pause, saving, changed_bytes, difference_bytes })
    }

    fn state(&self, part: &str, name: &str) -> PathBuf {
        self.directory.join(format!("{part}-{name}"))
    }

    /// The size of the delta from the base to the new state.
    fn difference(&self, part: &str) -> anyhow::Result<u64> {
        let out = self.state(part, "difference");
        let mut tool = Command::new("zstd");
        tool.args(["-q", "-f", "-1", "--long=31", "-T0"]);
        tool.arg(format!("--patch-from={}", self.state(part, "base").display()));
        output(tool.arg(self.state(part, "new")).arg("-o").arg(&out))?;
        Ok(fs::metadata(out)?.len())
    }
}

impl Drop for Prototype {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.directory);
    }
}

fn command(
    guest: &MailGuest,
    directory: &Path,
    disk: &Path,
    addresses: &[SocketAddr],
) -> anyhow::Result<Command> {
    let mut command = bound("qemu-system-x86_64");
    command.args(["-nodefaults", "-no-user-config", "-display", "none", "-serial", "null"]);
    command.arg("-accel").arg(sustain_testkit::accel::qemu_argument());
    command.args(["-machine", "q35,memory-backend=ram0", "-cpu", "qemu64", "-smp", &CPUS.to_string()]);
    command.args(["-m", &format!("{MEMORY_MIB}M"), "-object"]);
    command.arg(format!("memory-backend-memfd,id=ram0,size={MEMORY_MIB}M,share=on"));
    command.arg("-kernel").arg(guest.file("vmlinuz")?).arg("-initrd").arg(guest.file("initramfs.cpio.gz")?);
    command.args(["-append", "console=ttyS0 quiet panic=-1 net.ifnames=0"]);
    let forward = |(address, port): (&SocketAddr, u16)| format!(",hostfwd=tcp:{address}-10.0.2.15:{port}");
    let forwards: String = addresses.iter().zip(GUEST_PORTS).map(forward).collect();
    command.arg("-netdev").arg(format!("user,id=net0,restrict=on{forwards}"));
    command.args(["-device", "virtio-net-pci,netdev=net0,romfile=", "-device", "virtio-rng-pci"]);
    command.arg("-drive").arg(format!("if=virtio,format=qcow2,cache=unsafe,file={}", disk.display()));
    command.arg("-qmp").arg(format!("unix:{}", directory.join("control").display()));
    Ok(command)
}

/// Accepts QEMU's QMP connection.
fn accept(listener: &UnixListener, qemu: &mut Process, directory: &Path) -> anyhow::Result<UnixStream> {
    listener.set_nonblocking(true)?;
    let deadline = Instant::now() + START_TIMEOUT;
    loop {
        if let Ok((stream, _)) = listener.accept() {
            stream.set_nonblocking(false)?;
            return Ok(stream);
        }
        if qemu.has_exited() || Instant::now() > deadline {
            bail!("QEMU did not start: {}", fs::read_to_string(directory.join("log")).unwrap_or_default());
        }
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// The bytes in pages of `after` that differ from `before` or lie beyond its end.
fn changed(before: &Path, after: &Path) -> anyhow::Result<u64> {
    let open = |path: &Path| File::open(path).with_context(|| format!("cannot read {}", path.display()));
    let (before, after) = (open(before)?, open(after)?);
    let (mut old, mut new) = (Vec::new(), Vec::new());
    let mut bytes = 0;
    loop {
        new.clear();
        old.clear();
        (&after).take(BATCH_BYTES as u64).read_to_end(&mut new)?;
        (&before).take(BATCH_BYTES as u64).read_to_end(&mut old)?;
        if new.is_empty() {
            return Ok(bytes);
        }
        let pages = new.chunks(PAGE_BYTES).zip(old.chunks(PAGE_BYTES).chain(std::iter::repeat(&[][..])));
        bytes += pages.filter(|(new, old)| new != old).map(|(new, _)| new.len() as u64).sum::<u64>();
    }
}
