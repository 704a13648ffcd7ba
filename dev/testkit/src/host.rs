//! Probes of the host. A test may be skipped only through [`lacks`].
//!
//! Probes use system tools and never the product, so that a defect cannot skip its own test. If
//! `SUSTAIN_EXPECTED_SKIPS` is set, as it is in CI, a missing [`Need`] that it does not list fails the test.

use std::path::Path;
use std::process::Command;

/// A property of the host that a test depends on.
#[derive(Debug, Clone, Copy)]
pub enum Need {
    /// `setfacl` and `setfattr`, and a temporary directory that stores what they set.
    Attributes,
    /// `filefrag`, and a temporary directory with delayed allocation.
    DelayedAllocation,
    /// `mkfs.ext4` and `debugfs`.
    E2fsprogs,
    /// Permission to mount FUSE file systems.
    Fuse,
    /// A kernel on which Landlock is enabled.
    Landlock,
    /// Permission to attach loop devices.
    LoopDevices,
    /// Permission to mount.
    Mounts,
    /// Network namespaces with bridges, veth, tbf and nftables.
    NetworkNamespaces,
    /// The absence of usable KVM.
    NoKvm,
    /// Permission to switch users.
    OtherUser,
    /// Network namespaces with TUN devices, IPv6 and masquerading.
    Routers,
    /// Another version of QEMU in `SUSTAIN_QEMU_OTHER`.
    SecondQemu,
    /// Linux 6.7 or later with userfaultfd.
    WriteTracking,
}

impl Need {
    /// A description, and a shell script that succeeds if the host qualifies. It runs in an empty temporary directory.
    fn probe(self) -> (&'static str, &'static str) {
        match self {
            // This system call returns the version of Landlock's interface.
            Self::Landlock => ("Landlock", "perl -e 'exit(syscall(444, 0, 0, 1) < 1)'"),
            Self::Attributes => (
                "setfacl, setfattr, and a temporary directory with ACLs and extended attributes",
                "touch f && setfacl -m u:33:r f && setfattr -n user.a -v b f",
            ),
            Self::DelayedAllocation => (
                "filefrag, and a temporary directory with delayed allocation",
                // Writeback may come between the write and the check.
                "for f in a b c; do head -c 300000 /dev/urandom > $f; filefrag -v $f; done | grep delalloc",
            ),
            Self::E2fsprogs => ("mkfs.ext4 and debugfs", "mkfs.ext4 -V && debugfs -V"),
            Self::Fuse => (
                "/dev/fuse and the right to mount it",
                "test -c /dev/fuse && : <> /dev/fuse && \
                 if [ $(id -u) = 0 ]; then unshare -m true; else command -v fusermount3; fi",
            ),
            Self::LoopDevices => (
                "the right to attach loop devices",
                "truncate -s 1M f && l=$(losetup -f --show f) && losetup -d $l",
            ),
            Self::Mounts => ("the right to mount", "unshare -m mount -t tmpfs probe ."),
            Self::NetworkNamespaces => (
                "network namespaces with bridges, veth, tbf and nftables",
                "unshare -n sh -ec 'ip link add name br0 type bridge; ip link add name v0 type veth peer name v1; \
                 tc qdisc add dev v0 root tbf rate 1mbit burst 32kb latency 100ms; nft add table inet probe'",
            ),
            Self::NoKvm => (
                "a host without usable KVM",
                // Some virtual hosts have the device but no hardware virtualisation behind it.
                "! (grep -qwE 'vmx|svm' /proc/cpuinfo && test -c /dev/kvm && : <> /dev/kvm)",
            ),
            Self::OtherUser => {
                ("the right to switch users", "setpriv --reuid=65534 --regid=65534 --clear-groups true")
            }
            Self::Routers => (
                "network namespaces with TUN devices, IPv6 and masquerading",
                "unshare -n sh -ec 'ip tuntap add dev t0 mode tun; ip address add 2001:db8::1/64 dev t0; \
                 nft \"add table ip t; add chain ip t c { type nat hook postrouting priority 100; }; \
                 add rule ip t c ct state new masquerade fully-random\"'",
            ),
            Self::SecondQemu => {
                ("another version of QEMU in SUSTAIN_QEMU_OTHER", "test -n \"$SUSTAIN_QEMU_OTHER\"")
            }
            Self::WriteTracking => (
                "Linux 6.7 or later with userfaultfd",
                "test -e /proc/sys/vm/unprivileged_userfaultfd && (echo 6.7; uname -r) | sort -C -V",
            ),
        }
    }
}

/// Whether the calling test must be skipped. Prints the reason, or panics if the skip is unexpected.
#[must_use]
#[allow(clippy::print_stdout, reason = "a skipped test reports the reason")]
pub fn lacks(need: Need) -> bool {
    let (description, script) = need.probe();
    let directory = tempfile::tempdir().unwrap();
    let probe = tool("sh").args(["-c", script]).current_dir(&directory).output().unwrap();
    if probe.status.success() {
        return false;
    }
    let name = format!("{need:?}");
    let reason = format!("{name}: this test needs {description}\n{}", String::from_utf8_lossy(&probe.stderr));
    if let Ok(expected) = std::env::var("SUSTAIN_EXPECTED_SKIPS") {
        let is_expected = expected.split(',').any(|listed| listed.trim() == name);
        assert!(is_expected, "unexpected skip (SUSTAIN_EXPECTED_SKIPS={expected}): {reason}");
    }
    println!("skipped: {}", reason.trim_end());
    true
}

/// A system tool, which may be in a directory that an ordinary user's `PATH` omits.
pub fn tool(program: &str) -> Command {
    let mut command = Command::new(program);
    command.env("PATH", format!("{}:/usr/sbin:/sbin", std::env::var("PATH").unwrap_or_default()));
    command
}

/// The user and group id of `nobody`.
pub const NOBODY: u32 = 65_534;

/// Runs a program as `nobody`, without capabilities. Requires [`Need::OtherUser`].
pub fn as_nobody(program: &Path) -> Command {
    let mut command = tool("setpriv");
    command.args([format!("--reuid={NOBODY}"), format!("--regid={NOBODY}")]);
    command.args(["--clear-groups", "--inh-caps=-all", "--"]).arg(program);
    command
}

/// Copies files into a directory that belongs to `nobody`, who may have no access to the checkout.
pub fn copy_for_nobody(files: &[&Path]) -> tempfile::TempDir {
    let directory = tempfile::tempdir_in("/tmp").unwrap();
    assert!(tool("install").args(files).arg(directory.path()).status().unwrap().success());
    std::os::unix::fs::chown(&directory, Some(NOBODY), Some(NOBODY)).unwrap();
    directory
}
