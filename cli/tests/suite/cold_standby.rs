//! The baseline without snapshots: keepalived (VRRP) moves an address to a second machine, which boots the same
//! guest.

use std::fs::{self, File};
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use sustain_testkit::http;
use sustain_testkit::network::Network;
use sustain_vmdriver::MachineSpec;

/// The floating address.
const ADDRESS: &str = "10.77.0.100";
const PORT: u16 = 8080;

/// The client's node. Nodes 0 and 1 run the service.
const CLIENT: u8 = 2;

/// The time allowed for a guest to boot and respond.
const TIMEOUT: Duration = Duration::from_secs(120);

/// A machine that boots the guest when it acquires the address.
struct Machine {
    directory: PathBuf,
    keepalived: Child,
}

impl Machine {
    fn start(network: &Network, node: u8, directory: PathBuf, (guest, accel): (&Path, &str)) -> Self {
        fs::create_dir_all(&directory).unwrap();
        let at = |name: &str| directory.join(name).display().to_string();
        fs::write(at("boot"), boot_script(guest, accel, &at("qemu.pid"))).unwrap();
        fs::set_permissions(at("boot"), PermissionsExt::from_mode(0o700)).unwrap();
        // As in keepalived's manual: one advertisement per second, and failover after three missed ones.
        let config = format!(
            "global_defs {{\n script_user root\n enable_script_security\n}}\n\
             vrrp_instance service {{\n state BACKUP\n interface eth0\n virtual_router_id 51\n priority {}\n \
             advert_int 1\n virtual_ipaddress {{\n {ADDRESS}/24\n }}\n notify_master \"{}\"\n}}\n",
            150 - 50 * node,
            at("boot")
        );
        fs::write(at("config"), config).unwrap();
        let log = File::create(at("log")).unwrap();
        let mut command = network.command(node, "keepalived".as_ref());
        command.args(["--dont-fork", "--vrrp", "--log-console", "--use-file", &at("config")]);
        command.args(["--pid", &at("pid"), "--vrrp_pid", &at("vrrp.pid")]);
        let keepalived = command.stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log).spawn();
        Self { directory, keepalived: keepalived.unwrap() }
    }

    /// Kills all processes at once, as a power failure would.
    fn kill(&mut self) {
        for name in ["vrrp.pid", "pid", "qemu.pid"] {
            let pid =
                fs::read_to_string(self.directory.join(name)).ok().and_then(|text| text.trim().parse().ok());
            if let Some(pid) = pid.and_then(Pid::from_raw) {
                let _ = kill_process(pid, Signal::KILL);
            }
            let _ = fs::remove_file(self.directory.join(name));
        }
        let _ = self.keepalived.kill();
        let _ = self.keepalived.wait();
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        self.kill();
    }
}

/// A script that boots the guest as the first primary does.
fn boot_script(guest: &Path, accel: &str, pid_file: &str) -> String {
    let spec = MachineSpec::with_kernel("counter".parse().unwrap(), guest.join("vmlinuz"));
    format!(
        "#!/bin/sh\nqemu-system-x86_64 -nodefaults -no-user-config -display none \
         -accel {accel} -machine {} -cpu {} -m 256M \
         -kernel '{guest}/vmlinuz' -initrd '{guest}/initramfs.cpio.gz' -append '{}' -serial null \
         -netdev user,id=net0,restrict=on,hostfwd=tcp::{PORT}-10.0.2.15:{PORT} \
         -device virtio-net-pci,netdev=net0,romfile= < /dev/null > /dev/null 2>&1 &\necho $! > '{pid_file}'\n",
        spec.machine,
        spec.cpu,
        spec.kernel_args,
        guest = guest.display(),
    )
}

fn is_answered() -> bool {
    let address: SocketAddr = format!("{ADDRESS}:{PORT}").parse().unwrap();
    // The connect timeout is short because packets sent to the failed machine are never answered.
    let response = http::get_with(address, "/peek", Duration::from_millis(100), Duration::from_secs(1));
    response.is_ok_and(|response| response.status == 200)
}

/// Repeatedly kills the machine that has the address, and returns each outage in milliseconds. Fails if this host
/// cannot create the network.
pub(crate) fn measure_failovers(rounds: usize, guest: &Path, accel: &str) -> std::io::Result<Vec<u64>> {
    let network = Network::new(3)?;
    let directory = tempfile::tempdir().unwrap();
    let wait_for_answer = |what: &str| {
        let began = Instant::now();
        while !network.at(CLIENT, is_answered) {
            let log = || fs::read_to_string(directory.path().join("1/log")).unwrap_or_default();
            assert!(began.elapsed() < TIMEOUT, "no response {what}: {}", log());
            std::thread::sleep(Duration::from_millis(10));
        }
    };
    let mut outages = Vec::new();
    for _ in 0..rounds {
        let start = |node: u8| {
            Machine::start(&network, node, directory.path().join(node.to_string()), (guest, accel))
        };
        let mut first = start(0);
        wait_for_answer("from the first machine");
        let _second = start(1);
        // Give the backup time to receive the master's advertisements.
        std::thread::sleep(Duration::from_secs(5));
        let killed = Instant::now();
        // A failed machine no longer answers for the address.
        network.set_link(0, false);
        first.kill();
        wait_for_answer("from the second machine");
        outages.push(killed.elapsed().as_millis() as u64);
        network.run(0, &["ip", "address", "delete", &format!("{ADDRESS}/24"), "dev", "eth0"]);
        network.set_link(0, true);
    }
    Ok(outages)
}
