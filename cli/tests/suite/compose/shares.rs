//! Volumes on Samba and NFS-Ganesha, through failovers, updates and the absence of their server.

use std::fs;
use std::process::Command;
use std::time::{Duration, Instant};

use serde_json::json;
use sustain_testkit::process::{Process, output};

use super::bed::{Bed, NODES};
use super::{Running, SITE, assert_has, create, get};
use crate::connections::lan::{LAN, become_router};
use crate::layouts::in_namespaces;

const PASSWORD: &str = "nas-password-5e2b";
const PROJECT: &str = "--compose nas.json --image-archive compose-images/httpd-1.tar";
const SHARES: [&str; 3] = ["films", "old", "scans"];
const ABSENT: &str = "The server of the volume films does not answer";

/// A file server that can be switched off.
struct Nas {
    address: &'static str,
    /// Whether it is on the guest's LAN, and not on the operator's machine.
    is_on_lan: bool,
    servers: Option<Process>,
}

impl Nas {
    fn command(&self, bed: &Bed, program: &str) -> Command {
        if self.is_on_lan { Command::new(program) } else { bed.outside.command(program) }
    }

    fn change_address(&self, bed: &Bed, verb: &str) {
        let device = if self.is_on_lan { "bridge" } else { "outside" };
        output(self.command(bed, "ip").args([
            "address",
            verb,
            &format!("{}/24", self.address),
            "dev",
            device,
        ]))
        .unwrap();
    }

    fn start(&mut self, bed: &Bed) {
        self.change_address(bed, "add");
        let mut command = self.command(bed, "unshare");
        command.args(["--mount", "--pid", "--kill-child", "--mount-proc"]);
        command
            .arg(concat!(env!("CARGO_MANIFEST_DIR"), "/../testdata/compose/nas"))
            .arg(bed.path("nas"))
            .arg(PASSWORD);
        self.servers = Some(Process::start_logged(&mut command, &bed.path("nas.log")).unwrap());
    }

    /// The address goes first, so that no client is told.
    fn switch_off(&mut self, bed: &Bed) {
        self.change_address(bed, "delete");
        self.servers = None;
    }

    fn write_project(&self, bed: &Bed, version: u32, password: &str) {
        let address = self.address;
        let share =
            |kind, at: String, o: String| json!({ "driver_opts": { "type": kind, "device": at, "o": o } });
        let project = json!({
            "services": {
                "site": { "image": "localhost/httpd:1", "ports": [format!("{SITE}:80")], "init": true },
                "user": {
                    "image": "localhost/httpd:1",
                    "init": true,
                    "restart": "unless-stopped",
                    "environment": { "VERSION": version },
                    "volumes": SHARES.map(|name| format!("{name}:/{name}")),
                },
            },
            "volumes": {
                "films": share("nfs", ":/films".into(), format!("addr={address},nfsvers=4")),
                "old": share("nfs", ":/old".into(), format!("addr={address}")),
                "scans": share("cifs", format!("//{address}/scans"), format!("username=root,pass={password}")),
            },
        });
        fs::write(bed.path("nas.json"), project.to_string()).unwrap();
    }
}

/// Waits until the container has written a file to each share, and checks that the server has them.
fn expect_writes(bed: &Bed, name: &str) {
    let began = Instant::now();
    let script = format!("for share in {}; do echo {name} >/$share/{name}; done", SHARES.join(" "));
    let words = format!("exec app --container user --timeout 5m -- sh -ec '{script}'");
    bed.until(name, || output(&mut bed.snapctl(bed.standby(), &words)).ok());
    for share in SHARES {
        assert_eq!(fs::read_to_string(bed.path(&format!("nas/{share}/{name}"))).unwrap().trim(), name);
    }
    println!("{name}: written after {} s", began.elapsed().as_secs());
}

fn boot_id(bed: &Bed) -> String {
    bed.until("the agent", || {
        output(&mut bed.snapctl(bed.primary(), "exec app -- cat /proc/sys/kernel/random/boot_id")).ok()
    })
}

fn await_report(bed: &Bed, is_absent: bool) {
    let began = Instant::now();
    bed.until("the report", || (bed.run("status").contains(ABSENT) == is_absent).then_some(()));
    println!("absent: {is_absent} after {} s", began.elapsed().as_secs());
}

fn update(bed: &Bed, exit_code: i32) -> String {
    Running::start(bed, bed.standby(), &format!("service update app {PROJECT} --health-timeout 5m"))
        .finish(bed, exit_code)
}

/// The primary and the file server fail together, as in a power cut.
fn boot_without_the_server(bed: &mut Bed, nas: &mut Nas) {
    bed.wait_until_protected();
    nas.switch_off(bed);
    bed.kill(bed.primary());
    await_report(bed, true);
    bed.until("the other container", || bed.run("status").contains("site (running)").then_some(()));
    let booted = boot_id(bed);
    output(&mut bed.snapctl(bed.primary(), "exec app --container user -- touch /films/beneath")).unwrap_err();
    assert_eq!(bed.run("exec app -- find /data/docker/volumes -path '*/_data/*'"), "");
    nas.start(bed);
    expect_writes(bed, "returned");
    await_report(bed, false);
    assert_eq!(boot_id(bed), booted);
}

#[test]
#[ignore = "needs the appliance, Samba, NFS-Ganesha and root; make test-compose runs it"]
fn guest_keeps_its_shares_through_failovers_and_an_absent_server() {
    let mut bed = Bed::new();
    let mut nas = Nas { address: "203.0.113.77", is_on_lan: false, servers: None };
    nas.start(&bed);
    nas.write_project(&bed, 1, PASSWORD);
    assert_has(
        &Running::start(&bed, 0, &format!("service create app {PROJECT}")).finish(&bed, 2),
        "outbound-lan",
    );
    for node in 0..NODES {
        output(&mut bed.snapctl(node, "allow outbound outbound-lan")).unwrap();
    }
    create(&bed, &format!("{PROJECT} --outbound --durability disk"));
    let mut printed = Running::printed(&bed);
    assert_has(&printed, "neither replicated nor rolled back");
    expect_writes(&bed, "created");
    bed.run("exec app --container site -- sh -c 'echo served >/data/index.html; sync'");
    assert_has(
        &Running::start(&bed, bed.standby(), "service clone app copy --outbound").finish(&bed, 2),
        "shares of app",
    );
    boot_without_the_server(&mut bed, &mut nas);

    nas.write_project(&bed, 2, &format!("{PASSWORD}-wrong"));
    printed += &update(&bed, 1);
    assert_has(&printed, "permission denied");
    expect_writes(&bed, "undone");
    nas.write_project(&bed, 2, PASSWORD);
    printed += &update(&bed, 0);
    expect_writes(&bed, "updated");

    let booted = boot_id(&bed);
    nas.switch_off(&bed);
    let mut writer =
        bed.snapctl(bed.primary(), "exec app --container user -- sh -c 'echo late >/films/late'");
    let mut writer = writer.spawn().unwrap();
    std::thread::sleep(Duration::from_secs(60));
    await_report(&bed, true);
    assert_eq!(get(&bed, SITE, "/"), "served\n");
    nas.start(&bed);
    assert!(writer.wait().unwrap().success() && bed.path("nas/films/late").exists());
    await_report(&bed, false);

    for mode in ["sync", "async"] {
        bed.run(&format!("service set app --yes --durability {mode} --interval 5s"));
        expect_writes(&bed, &format!("before-{mode}"));
        bed.until("safety", || bed.run("status").contains("app is safe").then_some(()));
        bed.kill(bed.primary());
        expect_writes(&bed, mode);
    }
    assert_eq!(boot_id(&bed), booted);
    printed += &(bed.cluster.logs() + &bed.run("console app --log"));
    assert!(!printed.contains(PASSWORD), "{printed}");
}

#[test]
#[ignore = "needs the appliance, Samba, NFS-Ganesha, dnsmasq and root; make test-compose runs it"]
fn guest_on_the_lan_keeps_its_shares() {
    in_namespaces(|| {
        let mut bed = Bed::with_settings("lan-interface = 'eth0'");
        let _dhcp = become_router(bed.cluster.network(), bed.cluster.directory());
        let mut nas = Nas { address: "10.77.0.200", is_on_lan: true, servers: None };
        nas.start(&bed);
        nas.write_project(&bed, 1, PASSWORD);
        create(&bed, &format!("{PROJECT} --durability disk {}", LAN.join(" ")));
        expect_writes(&bed, "created");
        boot_without_the_server(&mut bed, &mut nas);
        nas.write_project(&bed, 2, PASSWORD);
        update(&bed, 0);
        expect_writes(&bed, "updated");
    });
}
