//! Each fault gets its level and its fix.

use super::*;
use crate::api::admin::doctor::Level;
use crate::api::admin::doctor::facts::{Account, Space};

fn described(offset_ms: i64, round_trip_ms: u64) -> PeerState {
    PeerState::Described { version: VERSION.to_owned(), offset_ms, round_trip_ms }
}

fn healthy() -> Facts {
    let address = "192.0.2.1:7400".parse().unwrap();
    let space = Ok(Space { free_bytes: 50 << 30, total_bytes: 100 << 30, is_read_only: false });
    Facts {
        user: "sustain".to_owned(),
        is_running: true,
        architecture: "x86_64",
        needs_qemu: true,
        qemu: Ok(Qemu {
            path: "/usr/bin/qemu".into(),
            version: "7.2".to_owned(),
            kvm: KvmState::Works,
            tracking: Some(TrackingReport::Kernel),
        }),
        qemu_img: Ok("7.2".to_owned()),
        ovmf: Ok("/usr/share/OVMF/OVMF_CODE.fd".into()),
        memory_available_bytes: Some(4 << 30),
        standby_memory_bytes: 4 << 30,
        memory_shortage: None,
        volumes: vec![Volume { path: "/a store".into(), space, store_bytes: 160 << 30, trouble: None }],
        ports: vec![Port {
            purpose: "the cluster".to_owned(),
            is_udp: true,
            address,
            state: PortState::Ours,
            is_optional: false,
        }],
        keys: Some(Keys::Usable { is_storage_only: false }),
        foreign_file: None,
        services: vec![Service { name: "web".parse().unwrap(), state: ServiceState::CanRun }],
        problems: Vec::new(),
        peers: Some(vec![Peer {
            name: "b".to_owned(),
            address,
            path: Some("relayed by c".to_owned()),
            state: described(3, 2),
            packets: PacketSizes::Sufficient,
        }]),
        relay_warnings: Vec::new(),
    }
}

fn faults(change: impl FnOnce(&mut Facts)) -> Vec<Finding> {
    let mut facts = healthy();
    change(&mut facts);
    judge(&facts).into_iter().filter(|finding| finding.level != Level::Ok).collect()
}

#[track_caller]
fn assert_fault(check: &str, level: Level, fix: &str, change: impl FnOnce(&mut Facts)) {
    let found = faults(change);
    let [fault] = found.as_slice() else { panic!("expected one fault: {found:#?}") };
    assert_eq!((fault.check.as_str(), fault.level), (check, level), "{fault:?}");
    assert!(fault.fix.as_ref().unwrap().contains(fix), "{fault:?}");
}

fn with_kvm(state: KvmState) -> impl FnOnce(&mut Facts) {
    |facts| facts.qemu.as_mut().unwrap().kvm = state
}

fn with_free(bytes: u64) -> impl FnOnce(&mut Facts) {
    move |facts| facts.volumes[0].space.as_mut().unwrap().free_bytes = bytes
}

fn with_peer(state: PeerState) -> impl FnOnce(&mut Facts) {
    |facts| facts.peers.as_mut().unwrap()[0].state = state
}

#[test]
fn a_healthy_node_passes_every_check() {
    assert_eq!(faults(|_| {}), []);
    let checks: Vec<String> = judge(&healthy()).into_iter().map(|finding| finding.check).collect();
    let expected = "keys qemu kvm write-tracking qemu-img ovmf memory space port service peer clock";
    assert_eq!(checks.join(" "), expected);
}

#[test]
fn a_slow_or_limited_host_gets_warnings() {
    assert_fault("kvm", Level::Warning, "--groups kvm sustain`; then restart", with_kvm(KvmState::Denied));
    assert_fault("kvm", Level::Warning, "modprobe", with_kvm(KvmState::NoDevice));
    assert_fault("kvm", Level::Warning, "firmware", with_kvm(KvmState::NoHardware));
    assert_fault("kvm", Level::Warning, "again", with_kvm(KvmState::Undecided));
    assert_fault("write-tracking", Level::Warning, "a newer kernel", |facts| {
        let report =
            TrackingReport::Comparison { reason: "old".to_owned(), hint: "a newer kernel".to_owned() };
        facts.qemu.as_mut().unwrap().tracking = Some(report);
    });
    assert_fault("qemu-img", Level::Warning, "install qemu-utils", |facts| {
        facts.qemu_img = Err(String::new())
    });
    assert_fault("ovmf", Level::Warning, "install ovmf", |facts| facts.ovmf = Err(String::new()));
    assert_fault("memory", Level::Warning, "--memory", |facts| facts.standby_memory_bytes += 1);
}

#[test]
fn an_arm_machine_is_at_fault_only_as_a_full_node() {
    let on_arm = |keys: Option<Keys>| {
        move |facts: &mut Facts| {
            facts.architecture = "aarch64";
            facts.keys = keys;
            facts.qemu = Err(String::new());
            facts.qemu_img = Err(String::new());
            facts.ovmf = Err(String::new());
        }
    };
    assert_eq!(faults(on_arm(None)), []);
    assert_eq!(faults(on_arm(Some(Keys::Usable { is_storage_only: true }))), []);
    assert_fault("qemu", Level::Failure, "--witness", on_arm(Some(Keys::Usable { is_storage_only: false })));
}

#[test]
fn missing_qemu_and_keys_matter_only_where_a_vm_may_run() {
    for (needs_qemu, level) in [(true, Level::Failure), (false, Level::Warning)] {
        assert_fault("qemu", level, "install qemu-system-x86", |facts| {
            (facts.qemu, facts.needs_qemu) = (Err("missing".to_owned()), needs_qemu);
        });
    }
    assert_fault("service", Level::Warning, "key list", |facts| {
        facts.services[0].state = ServiceState::LacksKey
    });
    assert_fault("service", Level::Warning, "allow", |facts| {
        facts.services[0].state = ServiceState::LacksConsent("allow".to_owned());
    });
    let storage_only = faults(|facts| {
        (facts.services[0].state, facts.keys) =
            (ServiceState::LacksKey, Some(Keys::Usable { is_storage_only: true }));
    });
    assert_eq!(storage_only, []);
}

#[test]
fn free_space_is_judged_against_fixed_bounds_and_the_store() {
    assert_fault("space", Level::Failure, "free space", with_free(FREE_BYTES_MIN - 1));
    assert_fault("space", Level::Warning, "free space", with_free(FREE_BYTES_MIN));
    assert_fault("space", Level::Warning, "free space", with_free((10 << 30) - 1));
    assert_eq!(faults(with_free(10 << 30)), []);
    assert_fault("space", Level::Failure, "free space", |facts| {
        facts.volumes[0].trouble = Some("full".to_owned())
    });
}

#[test]
fn fixes_quote_their_paths() {
    assert_fault("space", Level::Failure, "`findmnt --target '/a store'`", |facts| {
        facts.volumes[0].space.as_mut().unwrap().is_read_only = true;
    });
    assert_fault("keys", Level::Failure, "`sudo chmod 600 '/a;b'`", |facts| {
        facts.keys = Some(Keys::Exposed("/a;b".into()))
    });
    assert_fault("files", Level::Failure, "`sudo chown -R sustain: '/a store'`", |facts| {
        facts.foreign_file = Some(("/a store/journal".into(), "/a store".into()));
    });
}

#[test]
fn peers_must_be_reachable_and_of_the_same_release() {
    assert_fault("peer", Level::Failure, "UDP port 7400", with_peer(PeerState::Unreachable(None)));
    let newer = PeerState::Described { version: "99.0.0".to_owned(), offset_ms: 0, round_trip_ms: 0 };
    assert_fault("peer", Level::Warning, "same release", with_peer(newer));
    assert_fault("peer", Level::Warning, "snapctl invite", |facts| facts.peers = Some(Vec::new()));
}

#[test]
fn a_slow_answer_is_not_taken_for_a_clock_offset() {
    assert_eq!(faults(with_peer(described(2_400, 3_000))), []);
    assert_fault("clock", Level::Warning, "set-ntp", with_peer(described(-2_400, 10)));
    assert_fault("clock", Level::Failure, "set-ntp", with_peer(described(61_000, 10)));
    assert_fault("clock", Level::Failure, "set-ntp", with_peer(described(i64::MIN, u64::MAX / 2)));
}

#[test]
fn device_permissions_follow_owner_group_and_others() {
    let (member, other) = (Account { uid: 5, groups: vec![5, 36] }, Account { uid: 6, groups: vec![6] });
    assert!(member.may_use(0o660, 0, 36) && !other.may_use(0o660, 0, 36));
    assert!(other.may_use(0o666, 0, 36) && !member.may_use(0o640, 0, 36));
    assert!(Account { uid: 0, groups: Vec::new() }.may_use(0, 5, 5));
}

#[test]
fn a_path_is_shown_and_a_sole_relay_is_a_warning() {
    let facts = Facts { relay_warnings: vec!["c is alone; add one".to_owned()], ..healthy() };
    let findings = judge(&facts);
    assert!(findings.iter().any(|it| it.what.contains("b (relayed by c) answers")), "{findings:?}");
    assert!(findings.contains(&Finding::warning("relay", "c is alone", "add one")), "{findings:?}");
}

#[test]
fn a_port_that_the_daemon_can_do_without_is_a_warning() {
    for (state, fix) in [(PortState::InUse, "stop the program"), (PortState::Free, "restart the node")] {
        assert_fault("port", Level::Warning, fix, |facts| {
            (facts.ports[0].state, facts.ports[0].is_optional) = (state, true);
        });
    }
}

#[test]
fn a_path_is_healthy_only_if_large_packets_have_passed() {
    let with_packets = |sizes| move |facts: &mut Facts| facts.peers.as_mut().unwrap()[0].packets = sizes;
    assert_fault("peer", Level::Failure, "MTU", with_packets(PacketSizes::OnlySmall));
    assert_fault("peer", Level::Warning, "again", with_packets(PacketSizes::Unknown));
}
