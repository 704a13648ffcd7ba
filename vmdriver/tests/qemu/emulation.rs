//! A guest with several emulated CPUs.

use sustain_vmdriver::{QemuDriver, VmDriver};

use crate::agent::run;
use crate::support::{ask, emulated_spec, wait_for_agent, wait_for_boot};

/// Linux patches its running code when it boots, loads a module or changes a setting such as this one. With a thread
/// for each CPU, QEMU 7.2 hangs it after about four runs of this script. Each run has its own deadline.
const PATCHING: &str = "while :; do cat /proc/uptime; done >/dev/null & \
    for round in $(seq 50); do \
        echo 1 >/proc/sys/kernel/sched_schedstats && echo 0 >/proc/sys/kernel/sched_schedstats || exit 1; \
    done; \
    kill $!; nproc";

#[test]
#[ignore = "make test-vm runs it"]
fn a_guest_with_two_emulated_cpus_keeps_answering_while_it_patches_its_kernel() {
    let dir = tempfile::tempdir().unwrap();
    let mut spec = emulated_spec("patching");
    spec.cpus = 2;
    let mut vm = QemuDriver::new().start(&spec, dir.path()).unwrap();
    let booted = wait_for_boot(&mut *vm);
    let agent = wait_for_agent(&mut *vm);
    for _ in 0..10 {
        let (exit, cpus) = run(&*agent, PATCHING).unwrap();
        assert_eq!((exit.code, cpus.trim()), (Some(0), "2"));
    }
    assert_eq!(ask(&mut *vm, "/peek").boot_id, booted.boot_id);
    vm.stop().unwrap();
}
