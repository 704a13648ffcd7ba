//! A Compose application through its whole life. `make test-compose` runs it, and ends with the figures as JSON.

#![expect(clippy::print_stdout, reason = "the test prints a report")]

mod barrier;
mod bed;
mod disk_mode;
mod faults;
mod gitea;
mod household;
mod large_disk;
mod moving;
mod projects;
mod safeguards;
mod shares;
mod stacks;
mod upload_rate;
mod writer;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::net::IpAddr;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::process::Child;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use sustain_testkit::http::{self, Response};
use sustain_testkit::outside::Subnet;
use sustain_testkit::process::{Process, output};

use bed::{Bed, NODES, TIMEOUT};
use writer::{WEBDIS, Writer};

const PROJECT: &str = "--compose project/compose.yaml --image-archive compose-images/httpd-1.tar";

/// The web server's ports: before and after the update, and the one on which it listens only over IPv4.
const SITE: u16 = 8080;
const NEW_SITE: u16 = 8090;
const SITE_IPV4: u16 = 8081;

const MEMORY_MIB: u64 = 512;

/// A service is not idle during the first minute after its last client.
const SETTLING: Duration = Duration::from_secs(70);

type Step = (&'static str, fn(&mut Bed, &mut Value));

const QUIET_STEPS: [Step; 3] =
    [("addresses", addresses), ("status, logs and exec", day_two), ("idle cost", idle_cost)];

const STEPS_WITH_WRITES: [Step; 6] = [
    ("kill", plain_kill),
    ("good update, killed while staging", good_update),
    ("bad update, killed while applying", bad_update),
    ("updates that crash or time out", broken_updates),
    ("credentials", no_credential_is_saved),
    ("new appliance", new_appliance),
];

/// Creates the service with these options.
fn create(bed: &Bed, options: &str) {
    // Emulated, this model is an AMD processor, for which Linux needs no page table isolation.
    let create = format!("service create app {options} --cpu qemu64 --memory {MEMORY_MIB}M --disk-size 3G");
    Running::start(bed, 0, &create).finish(bed, 0);
}

#[test]
#[ignore = "needs the appliance, its test images and root; make test-compose runs it"]
fn guest_application_starts_and_keeps_its_writes_through_a_kill() {
    let mut bed = Bed::new();
    let site = json!({
        "build": { "dockerfile_inline": "FROM localhost/httpd:1\nCOPY webdis.json /built" },
        "ports": [format!("{SITE}:80"), format!("{SITE_IPV4}:81")],
        "volumes": ["pages:/data"],
        "networks": ["proxy"],
    });
    let external = json!({ "external": true });
    let project = json!({
        "services": { "site": site },
        "volumes": { "pages": external },
        "networks": { "proxy": external },
    });
    fs::write(bed.path("project/compose.yaml"), project.to_string()).unwrap();
    bed.script(
        "buildah pull docker-archive:compose-images/httpd-1.tar
        mkdir pages; seq 200000 >pages/old; ln -s old pages/link; chown -hR 70:71 pages; chmod 750 pages
        echo copied >new",
    );
    // Checkpoints and frequent snapshots would slow the emulated boot.
    let options = "--builder buildah --import-volume pages=pages --durability async --interval 1h";
    create(&bed, &format!("--compose project {options}"));
    bed.run("cp --container site new app:/data");
    update_and_roll_back(&bed);
    bed.run("service set app --yes --hold 2m --durability sync --interval 5s");
    bed.wait_until_protected();
    bed.run("exec app --container site -- sh -c 'test -s /built && echo kept > /data/index.html'");
    bed.kill(bed.primary());
    assert_eq!(get(&bed, SITE, "/"), "kept\n");
    assert_eq!(get(&bed, SITE, "/new"), "copied\n");
    bed.run("cp --keep-owners app:/data/docker/volumes/pages/_data left");
    let modes = bed.script("cmp pages/old left/link; stat -c %u:%g:%a left");
    assert_eq!(modes.trim(), "70:71:750");
    bed.run("service set app --yes --durability disk");
    bed.until("a short write-back", || {
        let mut check = bed.snapctl(bed.primary(), "exec app -- grep -w commit=1 /proc/mounts");
        output(&mut check).ok()
    });
}

/// Replaces a published port in an update that takes longer than `hold`, and returns to the operator's forward for it.
fn update_and_roll_back(bed: &Bed) {
    bed.run(&format!("service set app --hold 15s --forward 9000:{SITE_IPV4}"));
    let start = "sleep 15; exec httpd -f -p 80 -h /data";
    let site = format!("{{ ports: !override ['{SITE}:80', '{NEW_SITE}:80'], command: [sh, -c, '{start}'] }}");
    fs::write(bed.path("more.yaml"), format!("services: {{ site: {site} }}")).unwrap();
    let words =
        "service update app --compose project/compose.yaml --compose more.yaml --builder buildah --json";
    let mut update = Running::start(bed, bed.standby(), words);
    bed.until("the pin", || {
        assert_eq!(update.0.try_wait().unwrap(), None, "{}", Running::printed(bed));
        bed.cluster.admin(0, "/v1/pins").ok().filter(|pins| pins.to_string().contains("before-update-"))
    });
    std::thread::scope(|scope| {
        for node in 0..NODES {
            scope.spawn(move || {
                assert_eq!(get_at(bed, Subnet::Ipv4.node(node), SITE, "/new").unwrap(), "copied\n")
            });
        }
    });
    let report: Value = serde_json::from_str(update.finish(bed, 0).lines().last().unwrap()).unwrap();
    assert_eq!(get(bed, NEW_SITE, "/new"), "copied\n");
    let printed = bed.run(&format!("rollback app --yes --to {}", report["pinned"].as_str().unwrap()));
    assert!(printed.contains(":9000") && !printed.contains(&format!(":{NEW_SITE}")), "{printed}");
    assert_eq!(get(bed, 9000, "/new"), "copied\n");
    bed.until("the restored agent", || output(&mut bed.snapctl(0, "exec app -- true")).ok());
}

#[test]
#[ignore = "needs the appliance, its test images and root; make test-compose runs it"]
fn guest_application_survives_the_nemesis() {
    let mut bed = Bed::new();
    bed.write_env(1, SITE);
    refusals(&bed);
    bed.log_in();
    let began = Instant::now();
    create(&bed, PROJECT);
    assert!(get_at(&bed, Subnet::Ipv4.node(1), WEBDIS, "/PING").unwrap().contains("PONG"));
    let mut report = json!({ "first_answer_s": began.elapsed().as_secs(), "bad_update_undone": false });

    // The guest takes long to boot, so the steps share it, and a failure does not hide the later ones.
    let mut failed = Vec::new();
    let mut take = |bed: &mut Bed, (name, step): Step| {
        println!("{:4} s: {name}", began.elapsed().as_secs());
        bed.wait_until_protected();
        if catch_unwind(AssertUnwindSafe(|| step(bed, &mut report))).is_err() {
            failed.push(name);
        }
    };
    for step in QUIET_STEPS {
        take(&mut bed, step);
    }
    let writer = Writer::start(&bed);
    let mut lost = writer.lost(&bed);
    let mut gaps_ms = BTreeMap::new();
    for step in STEPS_WITH_WRITES {
        take(&mut bed, step);
        lost = lost.max(writer.lost(&bed));
        gaps_ms.insert(step.0, writer.take_longest_gap().as_millis());
    }
    report["longest_gap_ms"] = json!(gaps_ms);
    report["acknowledged"] = writer.count().into();
    report["acknowledged_lost"] = lost.into();
    report["failed_steps"] = json!(failed);
    writer.stop();
    println!("{report}");
    assert!(lost == 0 && failed.is_empty());
    assert!(gaps_ms["kill"] <= 15_000);
}

/// A `snapctl` command whose output can be watched.
struct Running(Child);

impl Running {
    fn start(bed: &Bed, node: u8, words: &str) -> Self {
        let log = File::create(bed.path("command.log")).unwrap();
        Self(bed.snapctl(node, words).stdout(log.try_clone().unwrap()).stderr(log).spawn().unwrap())
    }

    fn printed(bed: &Bed) -> String {
        fs::read_to_string(bed.path("command.log")).unwrap()
    }

    fn wait_for(&mut self, bed: &Bed, text: &str) {
        bed.until(text, || {
            assert_eq!(self.0.try_wait().unwrap(), None, "{}", Self::printed(bed));
            Self::printed(bed).contains(text).then_some(())
        });
    }

    fn finish(mut self, bed: &Bed, exit_code: i32) -> String {
        let status = bed.cluster.wait_up_to(3 * TIMEOUT, "the command", || self.0.try_wait().unwrap());
        let printed = Self::printed(bed);
        assert_eq!(status.code(), Some(exit_code), "{printed}\n{}", bed.cluster.logs());
        printed
    }
}

fn get_at(bed: &Bed, node: IpAddr, port: u16, path: &str) -> std::io::Result<String> {
    bed.outside.at(|| http::get((node, port).into(), path, TIMEOUT)).and_then(Response::text)
}

fn get(bed: &Bed, port: u16, path: &str) -> String {
    bed.until(path, || get_at(bed, Subnet::Ipv4.node(bed.standby()), port, path).ok())
}

#[track_caller]
fn assert_has(text: &str, part: &str) {
    assert!(text.contains(part), "{part:?} is not in:\n{text}");
}

fn refusals(bed: &Bed) {
    for (service, exit_code, message) in [
        ("{ prots: [] }", 1, "prots"),
        ("{ devices: [/dev/ttyUSB0] }", 2, "services.db: the device /dev/ttyUSB0"),
        ("{ user: root }", 1, "authentication required"),
    ] {
        fs::write(bed.path("more.yaml"), format!("services: {{ db: {service} }}")).unwrap();
        let create = Running::start(bed, 0, &format!("service create app {PROJECT} --compose more.yaml"));
        assert_has(&create.finish(bed, exit_code), message);
        assert_eq!(bed.cluster.at(0, &["service", "ls"]), Some(json!([])));
    }
}

fn addresses(bed: &mut Bed, _: &mut Value) {
    // The first is Docker's usual network, and the second is that of the containers here.
    for subnet in ["172.17.0", "172.29.225"] {
        bed.script(&format!("ip address add {subnet}.50/24 dev outside"));
        bed.cluster.network().run(1, &["ip", "address", "add", &format!("{subnet}.51/24"), "dev", "outside"]);
        get_at(bed, format!("{subnet}.51").parse().unwrap(), SITE, "/").unwrap();
    }
    for port in [SITE, SITE_IPV4] {
        assert_eq!(get_at(bed, Subnet::Ipv6.node(2), port, "/").unwrap(), "first\n");
    }
    let log = bed.run("logs app site");
    for seen in ["172.17.0.50]", ":198.19.", &Subnet::Ipv6.client().to_string()] {
        assert_has(&log, seen);
    }
}

fn day_two(bed: &mut Bed, _: &mut Value) {
    let states = "containers: api (healthy), db (running), site (running)";
    bed.until(states, || bed.run("status").contains(states).then_some(()));
    bed.until("the page", || {
        get(bed, 7480, "/page/data").contains(r#""api","state":"healthy""#).then_some(())
    });
    let mut exec = bed.snapctl(
        bed.standby(),
        "exec app -c site --env A=b -- sh -c 'cat - /run/secrets/token; echo $A; exit 7'",
    );
    let ended = exec.stdin(File::open(bed.path("project/site/index.html")).unwrap()).output().unwrap();
    assert!(ended.status.code() == Some(7) && ended.stdout == b"first\na $bb\n", "{ended:?}");
}

/// Measures what a standby receives while the application has no clients, in GB a day.
fn idle_gb_day(bed: &Bed) -> f64 {
    // An idle service takes a snapshot every ten minutes, so a shorter time could miss its cost.
    let seconds =
        std::env::var("SUSTAIN_IDLE_SECONDS").ok().and_then(|text| text.parse().ok()).unwrap_or(600);
    let received = |node| -> u64 {
        bed.cluster
            .network()
            .run(node, &["cat", "/sys/class/net/eth0/statistics/rx_bytes"])
            .trim()
            .parse()
            .unwrap()
    };
    let primary = bed.primary();
    std::thread::sleep(SETTLING);
    let before: Vec<_> =
        (0..NODES).filter(|node| *node != primary).map(|node| (node, received(node))).collect();
    std::thread::sleep(Duration::from_secs(seconds));
    let bytes = before.iter().map(|(node, before)| received(*node) - before).max().unwrap();
    (bytes * 86_400 / seconds / 10_000_000) as f64 / 100.0
}

fn idle_cost(bed: &mut Bed, report: &mut Value) {
    let gb_day = idle_gb_day(bed);
    // The appliance uses all that is neither available nor the containers' own. Its cached code counts as available.
    let figures = bed.run("exec app -- cat /proc/meminfo /sys/fs/cgroup/docker/memory.stat");
    let figure = |name| -> u64 {
        figures.split_whitespace().skip_while(|word| *word != name).nth(1).unwrap().parse().unwrap()
    };
    let memory_mib = MEMORY_MIB - (figure("MemAvailable:") >> 10) - (figure("anon") >> 20);
    report["idle_gb_day"] = gb_day.into();
    report["appliance_memory_mib"] = memory_mib.into();
    report["appliance_cached_code_mib"] = ((figure("Mapped:") >> 10) - (figure("file_mapped") >> 20)).into();
    println!("        {gb_day} GB a day, {memory_mib} MiB");
    assert!(gb_day <= 2.0 && memory_mib <= 200);
}

fn plain_kill(bed: &mut Bed, _: &mut Value) {
    let path = bed.path("followed.log");
    let _follower =
        Process::start_logged(&mut bed.snapctl(bed.standby(), "logs app -f site"), &path).unwrap();
    let has = |text: &str| fs::read_to_string(&path).unwrap().contains(text).then_some(());
    bed.until("the log", || has("response:200"));
    bed.kill(bed.primary());
    get(bed, SITE, "/");
    bed.until("the log after the failover", || has(&Subnet::Ipv4.client().to_string()));
}

fn good_update(bed: &mut Bed, _: &mut Value) {
    bed.run("exec app -c site -- sh -c 'echo written >/data/index.html'");
    bed.script("echo second >project/site/index.html; echo 'maxclients 77' >>project/redis/redis.conf");
    bed.write_env(2, NEW_SITE);
    let primary = bed.primary();
    let mut update = Running::start(bed, bed.standby(), &format!("service update app {PROJECT}"));
    update.wait_for(bed, "webdis:2 (");
    bed.kill(primary);
    let printed = update.finish(bed, 0);
    assert_has(&printed, "to answer again");
    assert_has(&printed, "project/site/index.html were not applied");
    assert!(!printed.contains("redis:1 ("), "{printed}");
    assert_eq!(bed.run("exec app -c api -- cat /version").trim(), "2");
    assert_has(&get(bed, WEBDIS, "/CONFIG/GET/maxclients"), "77");
    assert_eq!(get(bed, NEW_SITE, "/"), "written\n");
    get_at(bed, Subnet::Ipv4.node(bed.primary()), SITE, "/").unwrap_err();
}

fn bad_update(bed: &mut Bed, report: &mut Value) {
    bed.write_env(3, NEW_SITE);
    let primary = bed.primary();
    let mut update = Running::start(bed, bed.standby(), &format!("service update app {PROJECT}"));
    update.wait_for(bed, "while clients wait");
    bed.until("the transaction", || (bed.state(primary)["power"] == "restarting").then_some(()));
    // Nothing of the guest is visible during the transaction. Its health check needs a minute to fail.
    std::thread::sleep(Duration::from_secs(40));
    assert_eq!(bed.state(primary)["power"], "restarting");
    bed.kill(primary);
    let printed = update.finish(bed, 1);
    for part in ["flushed: +OK", "api is unhealthy", "the update was undone"] {
        assert_has(&printed, part);
    }
    assert_eq!(bed.run("exec app -c api -- cat /version").trim(), "2");
    assert_ne!(get(bed, WEBDIS, "/SCARD/numbers"), r#"{"SCARD":0}"#);
    report["bad_update_undone"] = true.into();
}

fn broken_updates(bed: &mut Bed, _: &mut Value) {
    bed.write_env(2, NEW_SITE);
    let pins =
        |bed: &Bed| bed.cluster.admin(bed.primary().into(), "/v1/pins").unwrap().as_array().unwrap().len();
    let before = pins(bed);
    for (end, timeout, verdict) in
        [("exit 3", "10m", "site keeps exiting"), ("sleep 999", "70s", "app-site-1: Up")]
    {
        let site = format!("{{ restart: always, command: [sh, -c, 'echo a typo; {end}'] }}");
        fs::write(bed.path("more.yaml"), format!("services: {{ site: {site} }}")).unwrap();
        let words = format!("service update app {PROJECT} --compose more.yaml --health-timeout {timeout}");
        let printed = Running::start(bed, bed.standby(), &words).finish(bed, 1);
        assert_has(&printed, verdict);
        assert_has(&printed, "a typo");
    }
    assert_eq!(pins(bed), before);
}

fn no_credential_is_saved(bed: &mut Bed, _: &mut Value) {
    // Finding a line of the project shows that the search works.
    let search = r#"tr -s '\0' '\n' <region.raw | grep -aoF -e "$PASSWORD" \
        -e "$(printf "operator:$PASSWORD" | base64)" -e 'protected-mode no' | sort -u; rm region.raw"#;
    for region in ["ram", "disk0"] {
        bed.run(&format!("export app --region {region} --to region.raw"));
        assert_eq!(bed.script(search).trim(), "protected-mode no", "{region}");
    }
}

fn replace_appliance(bed: &Bed) {
    bed.script(
        "mkdir next; cd next; for file in disk.raw docker-compose features; do cp ../appliance/$file .; done
        echo next >version
        printf 'cd /usr/lib/sustain\\nrm version\\nwrite version version\\n' |
            debugfs -w -f - 'disk.raw?offset=1048576'",
    );
    let mut update = bed.snapctl(bed.primary(), "service update app --appliance");
    output(update.env("SUSTAIN_APPLIANCE_DIR", "next")).unwrap();
}

fn new_appliance(bed: &mut Bed, _: &mut Value) {
    replace_appliance(bed);
    let script = "cat /usr/lib/sustain/version; ls /data/revisions | wc -l; docker images -q | wc -l";
    assert_eq!(bed.run(&format!("exec app -- sh -c '{script}'")).trim(), "next\n1\n3");
    assert_eq!(get(bed, NEW_SITE, "/"), "written\n");
}
