//! What was observed about a machine and its node, before it is judged.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;

use sustain_gossip::PacketSizes;
use sustain_proto::ServiceName;
use sustain_vmdriver::{KvmState, TrackingReport};

pub(super) struct Facts {
    /// The user that runs the daemon, or will run it.
    pub(super) user: String,
    /// Whether the daemon made the observations. It probes the host only once.
    pub(super) is_running: bool,
    /// The machine's architecture, as Rust names it.
    pub(super) architecture: &'static str,
    /// Whether the node may be asked to run a VM.
    pub(super) needs_qemu: bool,
    pub(super) qemu: Result<Qemu, String>,
    /// The version of `qemu-img`.
    pub(super) qemu_img: Result<String, String>,
    /// The path of the UEFI firmware.
    pub(super) ovmf: Result<PathBuf, String>,
    pub(super) memory_available_bytes: Option<u64>,
    /// The memory of the VMs that this node may have to take over, as long as no daemon plans how they spread.
    pub(super) standby_memory_bytes: u64,
    /// The losses after which that plan finds no room for a service.
    pub(super) memory_shortage: Option<String>,
    pub(super) volumes: Vec<Volume>,
    pub(super) ports: Vec<Port>,
    /// None without a configuration.
    pub(super) keys: Option<Keys>,
    /// A file that the daemon's user should own and does not, and the directory that contains it.
    pub(super) foreign_file: Option<(PathBuf, PathBuf)>,
    pub(super) services: Vec<Service>,
    /// What the daemon reports about services.
    pub(super) problems: Vec<(ServiceName, String)>,
    /// None unless the daemon is running.
    pub(super) peers: Option<Vec<Peer>>,
    /// The relays whose loss would split the cluster, each as a finding and its remedy.
    pub(super) relay_warnings: Vec<String>,
}

pub(super) struct Qemu {
    pub(super) path: PathBuf,
    pub(super) version: String,
    pub(super) kvm: KvmState,
    pub(super) tracking: Option<TrackingReport>,
}

/// The file system of one of the node's directories.
pub(super) struct Volume {
    pub(super) path: PathBuf,
    pub(super) space: Result<Space, String>,
    /// Bytes of the store on it, if they are known.
    pub(super) store_bytes: u64,
    /// Why the node stores no replicas.
    pub(super) trouble: Option<String>,
}

pub(super) struct Space {
    pub(super) free_bytes: u64,
    pub(super) total_bytes: u64,
    pub(super) is_read_only: bool,
}

pub(super) struct Port {
    /// What listens there, such as `the HTTP API`.
    pub(super) purpose: String,
    pub(super) is_udp: bool,
    pub(super) address: SocketAddr,
    pub(super) state: PortState,
    /// The daemon tries the port only when it starts, and runs without it if that fails.
    pub(super) is_optional: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PortState {
    /// The daemon listens on it.
    Ours,
    Free,
    InUse,
    /// The address is not this machine's.
    Foreign,
    Privileged,
    Unusable(io::ErrorKind),
}

pub(super) enum Keys {
    /// The node's key and secrets can be loaded.
    Usable {
        is_storage_only: bool,
    },
    /// Other users can read this file, so the daemon rejects it.
    Exposed(PathBuf),
    Unusable(String),
}

pub(super) struct Service {
    pub(super) name: ServiceName,
    pub(super) state: ServiceState,
}

pub(super) enum ServiceState {
    RunsHere,
    CanRun,
    /// This program has loaded a current snapshot.
    Proven(String),
    /// It should run, but no current snapshot has been loaded yet.
    Unproven,
    /// Its snapshot has been refused, with this message.
    Refused(String),
    LacksKey,
    /// With the remedy.
    LacksConsent(String),
    LacksMemory(String),
    CannotRun(String),
}

pub(super) struct Peer {
    pub(super) name: String,
    pub(super) address: SocketAddr,
    /// The path to it, in words.
    pub(super) path: Option<String>,
    pub(super) state: PeerState,
    pub(super) packets: PacketSizes,
}

pub(super) enum PeerState {
    /// With the reason, if it is known.
    Unreachable(Option<String>),
    /// Unreachable after it was drained.
    SwitchedOff,
    /// Reachable, but it did not answer the question for this reason.
    Silent(String),
    Described {
        version: String,
        /// Its clock minus this node's, which is exact to within half the round trip.
        offset_ms: i64,
        round_trip_ms: u64,
    },
}

/// A user, as far as file permissions are concerned.
pub(super) struct Account {
    pub(super) uid: u32,
    pub(super) groups: Vec<u32>,
}

impl Account {
    /// Whether the user may read and write a file with this mode and ownership.
    pub(super) fn may_use(&self, mode: u32, uid: u32, gid: u32) -> bool {
        let shift = match (self.uid == uid, self.groups.contains(&gid)) {
            (true, _) => 6,
            (false, true) => 3,
            (false, false) => 0,
        };
        self.uid == 0 || (mode >> shift) & 0o6 == 0o6
    }
}
