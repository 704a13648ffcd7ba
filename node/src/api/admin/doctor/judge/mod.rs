//! Logic: judges the facts about a machine, and names the fix of each fault.

#[cfg(test)]
mod tests;

use sustain_gossip::PacketSizes;
use sustain_gossip::limits::DATAGRAM_BYTES_MIN;
use sustain_proto::human::{Size, quoted, quoted_path};
use sustain_vmdriver::{KvmState, TrackingReport};

use super::facts::{Facts, Keys, Peer, PeerState, Port, PortState, Qemu, Service, ServiceState, Volume};
use super::finding::Finding;
use crate::config::tracking::comparison_delay;

/// With less than this fraction of the store's size free, rebases free little, and a key change pauses.
const STORE_RESERVE_DIVISOR: u64 = 16;

/// With less free space, a busy guest's next few snapshots may not fit. An estimate.
const FREE_BYTES_MIN: u64 = 256 << 20;

/// Space for a small cloud image and its first snapshot. An estimate.
const FREE_BYTES_LOW: u64 = 2 << 30;

/// A failover moves the guest's clock by the offset between two hosts. NTP keeps it far below this.
const OFFSET_MS_HIGH: u64 = 1_000;

/// An offset that breaks one-time passwords and short-lived tokens in a guest that fails over.
const OFFSET_MS_MAX: u64 = 60_000;

const VERSION: &str = env!("CARGO_PKG_VERSION");

pub(super) fn judge(facts: &Facts) -> Vec<Finding> {
    let mut findings = Vec::new();
    findings.extend(facts.keys.as_ref().map(keys));
    findings.extend(facts.foreign_file.iter().map(|(file, root)| {
        let what = format!("{} does not belong to {}, the daemon's user", file.display(), facts.user);
        Finding::failure(
            "files",
            what,
            format!("`sudo chown -R {}: {}`", quoted(&facts.user), quoted_path(root)),
        )
    }));
    if facts.architecture == "x86_64" {
        findings.extend(qemu(facts));
        findings.extend(tools(facts));
    } else {
        findings.push(other_architecture(facts));
    }
    findings.push(memory(facts));
    findings.extend(facts.volumes.iter().map(space));
    findings.extend(facts.ports.iter().map(|it| port(it, facts.is_running)));
    let is_storage_only = matches!(facts.keys, Some(Keys::Usable { is_storage_only: true }));
    findings.extend(facts.services.iter().map(|service| ability(service, is_storage_only)));
    for (service, what) in &facts.problems {
        findings.push(Finding::warning("service", format!("{service}: {what}"), "see `snapctl status`"));
    }
    for (what, remedy) in facts.relay_warnings.iter().filter_map(|warning| warning.rsplit_once("; ")) {
        findings.push(Finding::warning("relay", what, remedy));
    }
    if let Some(peers) = &facts.peers {
        if peers.is_empty() {
            let what = "this is the only node, so no service survives its loss";
            findings.push(Finding::warning(
                "peer",
                what,
                "`snapctl invite` prints the command that adds one",
            ));
        }
        findings.extend(peers.iter().map(peer));
        findings.extend(clocks(peers));
    }
    findings
}

fn keys(keys: &Keys) -> Finding {
    match keys {
        Keys::Usable { is_storage_only: false } => {
            Finding::ok("keys", "the node's key and secrets are usable")
        }
        Keys::Usable { is_storage_only: true } => {
            Finding::ok("keys", "the node's key is usable; it has no secret and only stores encrypted data")
        }
        Keys::Exposed(path) => Finding::failure(
            "keys",
            format!("other users may read {}, so the daemon rejects it", path.display()),
            format!("`sudo chmod 600 {}`", quoted_path(path)),
        ),
        Keys::Unusable(why) => Finding::failure(
            "keys",
            why,
            "if permission is denied, use `sudo snapctl doctor`; otherwise restore the file from a backup, or \
             remove this node with `snapctl remove` and join again",
        ),
    }
}

fn qemu(facts: &Facts) -> Vec<Finding> {
    match &facts.qemu {
        Ok(qemu) => {
            let mut findings = vec![Finding::ok("qemu", &qemu.version), kvm(facts, qemu)];
            findings.extend(qemu.tracking.as_ref().map(|report| tracking(facts, report)));
            findings
        }
        Err(why) => {
            let finding = if facts.needs_qemu { Finding::failure } else { Finding::warning };
            let what = format!("no VM can run here: {why}");
            vec![finding("qemu", what, "`sudo apt install qemu-system-x86`, version 7.2 or later")]
        }
    }
}

/// Judges a machine that is not x86-64, where installing QEMU would not help.
fn other_architecture(facts: &Facts) -> Finding {
    let what = format!("this {} machine cannot run VMs", facts.architecture);
    let is_full_node = matches!(facts.keys, Some(Keys::Usable { is_storage_only: false }));
    if is_full_node && facts.needs_qemu {
        let fix = "remove it with `snapctl remove`, and join again with a token from `snapctl invite --witness` or \
                   `snapctl invite --holder`";
        return Finding::failure("qemu", format!("{what}, but it is a full node"), fix);
    }
    Finding::ok("qemu", format!("{what}; a witness or a storage-only node needs none"))
}

/// Adds the restart that a daemon needs before it probes again.
fn then_restart(facts: &Facts, fix: &str) -> String {
    if facts.is_running {
        format!("{fix}; then restart the node (if installed: `sudo systemctl restart sustain`)")
    } else {
        fix.to_owned()
    }
}

fn kvm(facts: &Facts, qemu: &Qemu) -> Finding {
    let (mut what, user) = (qemu.kvm.to_string(), &facts.user);
    let fix = match &qemu.kvm {
        KvmState::Works => return Finding::ok("kvm", format!("KVM works for user {user}")),
        KvmState::Undecided => {
            let fix = "run `snapctl doctor` again when the machine is less busy";
            return Finding::warning("kvm", format!("{what}; no VM starts here until it does"), fix);
        }
        KvmState::NoHardware => {
            "enable VT-x or AMD-V in the firmware, or nested virtualization if this machine is a VM"
                .to_owned()
        }
        KvmState::NoDevice => "`sudo modprobe kvm_intel || sudo modprobe kvm_amd`".to_owned(),
        KvmState::Denied => {
            what = format!("user {user} may not open /dev/kvm");
            format!("`sudo usermod --append --groups kvm {}`", quoted(user))
        }
        _ => "`sudo dmesg | grep -i kvm` may show the cause, such as another hypervisor".to_owned(),
    };
    Finding::warning(
        "kvm",
        format!("{what}; guests are emulated, many times slower, and QEMU does not promise to contain them"),
        then_restart(facts, &fix),
    )
}

fn tracking(facts: &Facts, report: &TrackingReport) -> Finding {
    match report {
        TrackingReport::Kernel => Finding::ok("write-tracking", "the kernel tracks writes to guest memory"),
        TrackingReport::Comparison { reason, hint } => Finding::warning(
            "write-tracking",
            format!(
                "guest memory is compared instead, which doubles its use, and delays every synchronous reply by {} per \
                 GiB: {reason}",
                comparison_delay(1 << 30)
            ),
            then_restart(facts, hint),
        ),
    }
}

fn tools(facts: &Facts) -> [Finding; 2] {
    let qemu_img = match &facts.qemu_img {
        Ok(version) => Finding::ok("qemu-img", version),
        Err(why) => Finding::warning(
            "qemu-img",
            format!("only raw images can be imported, because qemu-img does not run: {why}"),
            "`sudo apt install qemu-utils`",
        ),
    };
    let ovmf = match &facts.ovmf {
        Ok(path) => Finding::ok("ovmf", format!("UEFI firmware is in {}", path.display())),
        Err(why) => Finding::warning(
            "ovmf",
            format!("no UEFI guest can be created here: {why}"),
            "`sudo apt install ovmf`",
        ),
    };
    [qemu_img, ovmf]
}

const MEMORY_FIX: &str =
    "stop other programs, add memory, or shrink a service with `snapctl service set NAME --memory SIZE`";

fn memory(facts: &Facts) -> Finding {
    let Some(available) = facts.memory_available_bytes else {
        return Finding::warning(
            "memory",
            "the available memory is unknown",
            "`sudo mount -t proc proc /proc`",
        );
    };
    let what = format!("{} available", Size(available));
    if let Some(shortage) = &facts.memory_shortage {
        return Finding::warning("memory", format!("{what}; {shortage}"), MEMORY_FIX);
    }
    if available >= facts.standby_memory_bytes {
        return Finding::ok("memory", what);
    }
    let what = format!("{what}, but taking over all services needs {}", Size(facts.standby_memory_bytes));
    Finding::warning("memory", what, MEMORY_FIX)
}

fn space(volume: &Volume) -> Finding {
    let (path, word) = (volume.path.display(), quoted_path(&volume.path));
    let space = match &volume.space {
        Ok(space) => space,
        Err(why) => {
            return Finding::failure(
                "space",
                format!("cannot examine {path}: {why}"),
                format!("`df {word}`"),
            );
        }
    };
    if space.is_read_only {
        let fix = format!("`findmnt --target {word}` shows the mount, and `sudo dmesg` any disk errors");
        return Finding::failure("space", format!("{path} is on a read-only file system"), fix);
    }
    let what = format!("{path}: {} of {} free", Size(space.free_bytes), Size(space.total_bytes));
    let fix =
        "free space or enlarge the file system; `snapctl gc SERVICE` frees what no pin or retention keeps";
    if let Some(trouble) = &volume.trouble {
        Finding::failure("space", format!("{what}; this node cannot store replicas: {trouble}"), fix)
    } else if space.free_bytes < FREE_BYTES_MIN {
        Finding::failure("space", format!("{what}, too little for snapshots"), fix)
    } else if space.free_bytes < volume.store_bytes / STORE_RESERVE_DIVISOR {
        let what =
            format!("{what}, too little to compact or re-encrypt a store of {}", Size(volume.store_bytes));
        Finding::warning("space", what, fix)
    } else if space.free_bytes < FREE_BYTES_LOW {
        Finding::warning("space", format!("{what}, less than {}", Size(FREE_BYTES_LOW)), fix)
    } else {
        Finding::ok("space", what)
    }
}

fn port(port: &Port, is_running: bool) -> Finding {
    let (protocol, flag) = if port.is_udp { ("UDP", 'u') } else { ("TCP", 't') };
    let what = |state: &str| format!("{protocol} {} for {} {state}", port.address, port.purpose);
    let (state, fix) = match port.state {
        PortState::Ours => return Finding::ok("port", what("is open")),
        PortState::Free if port.is_optional && is_running => {
            ("could not be opened when the node started".to_owned(), "restart the node".to_owned())
        }
        PortState::Free => return Finding::ok("port", what("is free")),
        PortState::InUse => (
            "is in use by another program".to_owned(),
            format!(
                "stop the program that `sudo ss -{flag}lnp sport = :{}` shows, or choose another port",
                port.address.port()
            ),
        ),
        PortState::Foreign => (
            "is not an address of this machine".to_owned(),
            "configure one that `ip address` shows".to_owned(),
        ),
        PortState::Privileged => (
            "is privileged".to_owned(),
            "choose a port from 1024 up, or give the daemon CAP_NET_BIND_SERVICE, as the package does"
                .to_owned(),
        ),
        PortState::Unusable(kind) => (format!("cannot be used: {kind}"), "choose another address".to_owned()),
    };
    if port.is_optional {
        return Finding::warning("port", what(&state), fix);
    }
    Finding::failure("port", what(&state), fix)
}

fn ability(Service { name, state }: &Service, is_storage_only: bool) -> Finding {
    let cannot = |why: &str| format!("{name} cannot run here: {why}");
    match state {
        ServiceState::RunsHere => Finding::ok("service", format!("{name} runs here")),
        ServiceState::CanRun => Finding::ok("service", format!("{name} can run here")),
        ServiceState::Proven(program) => {
            Finding::ok("service", format!("{name} can run here: {program} has loaded it"))
        }
        ServiceState::Unproven => Finding::warning(
            "service",
            format!("{name} has not been loaded here yet, so this node does not count as its standby"),
            "wait until a current snapshot has arrived; `snapctl status` shows the transfer",
        ),
        ServiceState::LacksKey if is_storage_only => {
            Finding::ok("service", format!("{name} is only stored here"))
        }
        ServiceState::LacksKey => Finding::warning(
            "service",
            cannot("this node lacks its key"),
            "`snapctl key list` shows the keys; copy the missing one from a node that has it",
        ),
        ServiceState::LacksConsent(remedy) => {
            Finding::warning("service", cannot("this node does not allow it"), remedy)
        }
        ServiceState::LacksMemory(why) => Finding::failure("service", cannot(why), MEMORY_FIX),
        ServiceState::Refused(why) => Finding::failure(
            "service",
            cannot(why),
            format!(
                "install the same QEMU as on the primary, or if the processor lacks a feature, run \
                 `snapctl service set {name} --cpu common`; the node then tries again by itself"
            ),
        ),
        ServiceState::CannotRun(why) => Finding::failure(
            "service",
            cannot(why),
            format!("`snapctl service check {name}` lists its requirements"),
        ),
    }
}

fn peer(Peer { name, address, path, state, packets }: &Peer) -> Finding {
    let reached =
        path.as_ref().map_or_else(|| format!("{name} at {address}"), |path| format!("{name} ({path})"));
    let upgrade = "install the same release on all nodes, one at a time: `sudo apt install ./sustain_*.deb`";
    match state {
        _ if *packets == PacketSizes::OnlySmall => Finding::failure(
            "peer",
            format!(
                "the path to {reached} passes small packets, but drops packets of {DATAGRAM_BYTES_MIN} bytes, which \
                 connections and data need"
            ),
            "raise the MTU of each interface, VPN and tunnel between the two nodes to at least 1280; `ip link` \
             shows it, and `tracepath` finds the narrow link",
        ),
        PeerState::Unreachable(why) => Finding::failure(
            "peer",
            format!("{name} at {address} {}", why.as_deref().unwrap_or("is unreachable")),
            format!(
                "run `sudo snapctl doctor` there, and allow UDP port {} in its firewall; if its address has changed, \
                 write the new one into `[[nodes]]` here, and restart; nodes behind routers need one member that both \
                 can reach; if it is gone for good, `snapctl remove {}`",
                address.port(),
                quoted(name)
            ),
        ),
        PeerState::SwitchedOff => Finding::warning(
            "peer",
            format!("{name} at {address} is drained and unreachable"),
            format!("after its maintenance, start it and run `snapctl undrain {}`", quoted(name)),
        ),
        PeerState::Silent(why) => Finding::warning(
            "peer",
            format!("{reached} did not answer: {why}"),
            "run `sudo snapctl doctor` there",
        ),
        PeerState::Described { version, .. } if version != VERSION => Finding::warning(
            "peer",
            format!("{reached} runs version {version}, and this node {VERSION}"),
            upgrade,
        ),
        PeerState::Described { .. } if *packets == PacketSizes::Unknown => Finding::warning(
            "peer",
            format!("{reached} did not answer the test of large packets"),
            "run `snapctl doctor` again when the machines and the network are less busy",
        ),
        PeerState::Described { round_trip_ms, .. } => {
            Finding::ok("peer", format!("{reached} answers in {round_trip_ms} ms, with version {VERSION}"))
        }
    }
}

/// One finding for each peer whose clock is certainly off, or one for all if there is none.
fn clocks(peers: &[Peer]) -> Vec<Finding> {
    let (mut findings, mut bound_ms) = (Vec::new(), None);
    for Peer { name, state, .. } in peers {
        let PeerState::Described { offset_ms, round_trip_ms, .. } = *state else { continue };
        let (apart_ms, error_ms) = (offset_ms.unsigned_abs(), round_trip_ms.div_ceil(2));
        bound_ms = bound_ms.max(Some(apart_ms.saturating_add(error_ms)));
        let finding = match apart_ms.saturating_sub(error_ms) {
            certain_ms if certain_ms > OFFSET_MS_MAX => Finding::failure,
            certain_ms if certain_ms > OFFSET_MS_HIGH => Finding::warning,
            _ => continue,
        };
        let (seconds, side) = (apart_ms as f64 / 1_000.0, if offset_ms > 0 { "ahead of" } else { "behind" });
        let what = format!(
            "the clock of {name} is {seconds:.1} s {side} this one; a guest's clock jumps in a failover"
        );
        findings.push(finding("clock", what, "`sudo timedatectl set-ntp true` on both machines"));
    }
    if findings.is_empty() {
        findings.extend(
            bound_ms
                .map(|ms| Finding::ok("clock", format!("the peers' clocks are within {ms} ms of this one"))),
        );
    }
    findings
}
