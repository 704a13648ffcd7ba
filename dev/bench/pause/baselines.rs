//! Baselines: QEMU's built-in snapshot methods on the same machine type. They are `savevm` into a qcow2 image, and a
//! migration to a file while paused.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpListener};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use sustain_vmdriver::MachineSpec;

use crate::Outcome;

/// A QEMU with the same guest, but with ordinary private memory.
pub(crate) struct Baseline {
    child: Child,
    reader: BufReader<UnixStream>,
    dir: PathBuf,
    /// The host address of the guest's server.
    pub(crate) address: SocketAddr,
    /// Events such as STOP and RESUME, with QEMU's timestamps in ms.
    events: Vec<(String, f64)>,
}

impl Baseline {
    pub(crate) fn start(spec: &MachineSpec, qemu: &Path, dir: &Path) -> Outcome<Self> {
        fs::create_dir_all(dir)?;
        let image = dir.join("state.qcow2");
        let status =
            Command::new("qemu-img").args(["create", "-q", "-f", "qcow2"]).arg(&image).arg("64M").status()?;
        if !status.success() {
            return Err("qemu-img cannot create an image".into());
        }
        let socket = dir.join("qmp");
        let listener = UnixListener::bind(&socket)?;
        // The port is released again, and is unlikely to be taken before QEMU binds it.
        let address = TcpListener::bind("127.0.0.1:0")?.local_addr()?;
        let mut command = Command::new(qemu);
        command.args([
            "-nodefaults",
            "-no-user-config",
            "-display",
            "none",
            "-accel",
            sustain_testkit::accel::qemu_argument(),
        ]);
        command
            .args(["-machine", &spec.machine, "-cpu", &spec.cpu, "-m"])
            .arg(format!("{}M", spec.memory_bytes >> 20));
        command.arg("-kernel").arg(spec.kernel.as_ref().ok_or("no kernel")?);
        command.arg("-initrd").arg(spec.initramfs.as_ref().ok_or("no initramfs")?);
        command.args(["-append", &spec.kernel_args, "-serial", "null"]);
        command.arg("-netdev").arg(format!("user,id=net0,restrict=on,hostfwd=tcp:{address}-10.0.2.15:8080"));
        command.args(["-device", "virtio-net-pci,netdev=net0,romfile="]);
        command.arg("-drive").arg(format!("if=none,id=state,format=qcow2,file={}", image.display()));
        command.arg("-qmp").arg(format!("unix:{}", socket.display()));
        let child = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;
        let reader = BufReader::new(listener.accept()?.0);
        let mut baseline = Self { child, reader, dir: dir.to_owned(), address, events: Vec::new() };
        baseline.execute("qmp_capabilities", &json!({}))?;
        Ok(baseline)
    }

    fn execute(&mut self, command: &str, arguments: &Value) -> Outcome<Value> {
        let mut line = json!({ "execute": command, "arguments": arguments }).to_string();
        line.push('\n');
        self.reader.get_mut().write_all(line.as_bytes())?;
        loop {
            let mut line = String::new();
            if self.reader.read_line(&mut line)? == 0 {
                return Err(format!("QEMU exited during {command}").into());
            }
            let message: Value = serde_json::from_str(&line)?;
            if let Some(event) = message["event"].as_str() {
                let part = |name: &str| message["timestamp"][name].as_f64().unwrap_or(0.0);
                self.events.push((event.to_owned(), part("seconds") * 1e3 + part("microseconds") / 1e3));
            } else if let Some(error) = message.get("error") {
                return Err(format!("{command}: {error}").into());
            } else if let Some(value) = message.get("return") {
                return Ok(value.clone());
            }
        }
    }

    /// The length of the last pause, from STOP to RESUME.
    fn pause_ms(&mut self) -> Outcome<f64> {
        // One more round trip ensures that the event has arrived.
        self.execute("query-status", &json!({}))?;
        let last = |events: &[(String, f64)], name: &str| {
            events.iter().rev().find(|(event, _)| event == name).map(|(_, at)| *at)
        };
        let (stop, resume) = (last(&self.events, "STOP"), last(&self.events, "RESUME"));
        Ok(resume.ok_or("no RESUME")? - stop.ok_or("no STOP")?)
    }

    /// Measures one `savevm` pause.
    pub(crate) fn savevm_ms(&mut self) -> Outcome<f64> {
        self.execute("human-monitor-command", &json!({ "command-line": "savevm one" }))?;
        let pause = self.pause_ms()?;
        self.execute("human-monitor-command", &json!({ "command-line": "delvm one" }))?;
        Ok(pause)
    }

    /// Measures one pause for a migration to a file, with QEMU's default limit of 128 MiB/s or without a limit.
    pub(crate) fn migrate_ms(&mut self, limit: bool) -> Outcome<f64> {
        let file = self.dir.join("migrated");
        let bandwidth: u64 = if limit { 128 << 20 } else { 1 << 40 };
        self.execute("migrate-set-parameters", &json!({ "max-bandwidth": bandwidth }))?;
        self.execute("stop", &json!({}))?;
        self.execute("migrate", &json!({ "uri": format!("exec:cat > {}", file.display()) }))?;
        let deadline = Instant::now() + Duration::from_secs(120);
        loop {
            let status = self.execute("query-migrate", &json!({}))?;
            match status["status"].as_str() {
                Some("completed") => break,
                Some("failed" | "cancelled") => return Err(format!("the migration failed: {status}").into()),
                _ if Instant::now() > deadline => return Err("the migration timed out".into()),
                _ => std::thread::sleep(Duration::from_millis(1)),
            }
        }
        self.execute("cont", &json!({}))?;
        let pause = self.pause_ms()?;
        fs::remove_file(&file)?;
        Ok(pause)
    }
}

impl Drop for Baseline {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
