//! The same commands with QEMU: ACPI, a guest that powers itself off, hardware changes and cold boots.

use super::Counter;
use crate::cluster::Cluster;
use crate::guest_disk_failover::{image, instants};
use crate::support::{Bench, guest, snapctl};

impl Counter {
    /// Configures three nodes with the test guest and a disk.
    fn guest() -> Self {
        let (bench, cluster, guest) = (Bench::new(), Cluster::planned(3, &[]), guest());
        let mut add = snapctl();
        add.args(["service", "add", "counter", "--memory", "128M", "--tolerance", "0", "--forward", "8080"]);
        add.arg("--disk").arg(image(&bench));
        add.arg("--kernel")
            .arg(guest.join("vmlinuz"))
            .arg("--initramfs")
            .arg(guest.join("initramfs.cpio.gz"));
        (0..3).for_each(|node| _ = add.arg("--config").arg(cluster.config(node)));
        let added = add.output().unwrap();
        assert!(added.status.success(), "{}", String::from_utf8_lossy(&added.stderr));
        Self { cluster, bench }
    }

    /// Has the guest write to its disk for a moment, and returns the number there.
    fn write_disk(&self) -> u64 {
        let node = self.live().last().unwrap() as u8;
        // A request that times out during the boot could restart the writer later.
        self.get("/peek");
        let before = self.wait("the start of writing", || instants(self, node, "?run=1")).0;
        self.wait("a write", || instants(self, node, "").filter(|(memory, _)| *memory > before + 3));
        self.wait("the end of writing", || instants(self, node, "?run=0"));
        self.on_disk()
    }

    fn on_disk(&self) -> u64 {
        let node = self.live().last().unwrap() as u8;
        self.wait("the number on the disk", || self.cluster.get(node, "/instant")?["disk"].as_u64())
    }

    fn memory_mib(&self) -> u64 {
        self.service(self.primary()).unwrap()["hardware"]["memory_bytes"].as_u64().unwrap() >> 20
    }

    /// Restarts all nodes with another setting.
    fn reconfigured(mut self, from: &str, to: &str) -> Self {
        (0..3).for_each(|node| self.kill(node));
        self.configure(from, to);
        self.started()
    }

    /// Starts the first node with a QEMU whose CPU has a feature that the others lack, and then the others.
    fn started_on_newer_cpu(mut self) -> Self {
        self.spawn_with_qemu(
            0,
            "#!/bin/sh\nPATH=${PATH#*:} exec qemu-system-x86_64 \"$@\" -global x86_64-cpu.movbe=on\n",
        );
        (1..3).for_each(|node| self.spawn(node));
        assert_eq!(self.primary(), 0);
        self
    }

    fn assert_cold_booted(&self, before: &(u64, String), on_disk: u64) {
        let after = self.get("/peek");
        assert!(after.0 == 0 && after.1 != before.1, "{after:?} still has its memory");
        assert_eq!(self.on_disk(), on_disk);
        let events = self.admin(self.primary(), "/v1/events?after=0&wait_ms=0").unwrap().to_string();
        assert!(
            events.contains("booted from the disk of snapshot") && !events.contains("passed-over"),
            "{events}"
        );
    }
}

/// Regression: a guest that powered off was resumed 15 times, and then rolled back.
#[test]
#[ignore = "make test-vm runs it"]
fn guest_that_powers_off_stays_off_and_can_be_rolled_back() {
    let mut counter = Counter::guest().started();
    let counted = counter.count_durably();
    counter.run(0, &["pin", "counter@latest", "--name", "running"]);
    // The guest ends before the agent answers.
    let mut exec = snapctl();
    exec.arg("--config").arg(counter.config(0)).args(["exec", "counter", "--", "poweroff", "-f"]);
    counter.wait("the power-off", || {
        exec.output().unwrap();
        (counter.service(0)?["power"] == "stopped").then_some(())
    });
    counter.assert_stopped();
    counter.wait("durability", || {
        let service = counter.service(0)?;
        (service["durable_seq"] == service["running_seq"]).then_some(())
    });
    counter.run(1, &["rollback", "counter", "--yes", "--to", "running"]);
    assert_eq!(counter.get("/peek"), counted);
    counter.run(1, &["service", "stop", "counter", "--yes"]);
    counter.kill(0);
    counter.assert_stopped();
}

#[test]
#[ignore = "long; make test-long runs it"]
fn long_guest_restarts_with_new_hardware_and_rolls_back_to_the_old() {
    const RESTART: &[&str] = &["service", "restart", "counter", "--yes"];
    let counter = Counter::guest();
    counter.configure("rebase-after = 60", "rebase-after = 4");
    let counter = counter.started();
    let (old_disk, old) = (counter.write_disk(), counter.count_durably());
    let pin = counter.run(2, &["rollback", "counter", "--yes", "--to", "counter@latest"])["pinned"].take();
    let new_disk = counter.write_disk();
    counter.count_durably();

    let counter = counter.reconfigured("memory = \"128MiB\"", "memory = \"160MiB\"");
    assert_eq!((counter.get("/peek").1, counter.memory_mib()), (old.1.clone(), 128));
    counter.run(counter.standby(), RESTART);
    assert_ne!(counter.get("/peek").1, old.1);
    assert_eq!((counter.on_disk(), counter.memory_mib()), (new_disk, 160));
    counter.count_durably();

    // The largest valid size, which a test host does not have free.
    let mut counter = counter.reconfigured("memory = \"160MiB\"", "memory = \"256GiB\"");
    counter.refused(counter.standby(), RESTART, 1, "previous hardware");
    assert_eq!((counter.on_disk(), counter.memory_mib()), (new_disk, 160));

    counter.run(counter.standby(), &["rollback", "counter", "--yes", "--to", pin.as_str().unwrap()]);
    counter.configure("memory = \"256GiB\"", "memory = \"160MiB\"");
    counter.fail_over();
    assert_eq!((counter.get("/peek"), counter.on_disk(), counter.memory_mib()), (old, old_disk, 128));
}

#[test]
#[ignore = "long; make test-long runs it"]
fn long_guest_boots_from_its_disk_when_no_node_can_resume_it() {
    for is_allowed in [true, false] {
        let counter = Counter::guest();
        counter.configure("[services.vm]", &format!("[services.vm]\ncold-boot = {is_allowed}"));
        let mut counter = counter.started_on_newer_cpu();
        let (on_disk, counted) = (counter.write_disk(), counter.count_durably());
        counter.kill(0);
        if !is_allowed {
            for node in [1, 2] {
                counter.wait("the advice", || {
                    counter.log(node).contains("snapctl service cold-boot counter").then_some(())
                });
            }
            counter.run(2, &["service", "cold-boot", "counter", "--yes"]);
        }
        counter.assert_cold_booted(&counted, on_disk);
        assert!(
            [1, 2].into_iter().all(|node| counter.log(node).contains("CPU features")),
            "both must have tried"
        );
    }
}
