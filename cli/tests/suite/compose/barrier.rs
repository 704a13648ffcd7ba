//! In disk mode, an answered write survives although its program has not synced it. `make test-compose` runs it.

use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{IpAddr, TcpStream};
use std::time::{Duration, Instant};

use serde_json::json;
use sustain_testkit::outside::Subnet;
use sustain_testkit::process::output;
use sustain_testkit::random::noise;
use sustain_testkit::report::median;

use super::bed::Bed;
use super::{SITE, assert_has, create};
use crate::connections::lan::{GUEST, LAN, become_router};
use crate::layouts::in_namespaces;

const SQLITE: u16 = 7000;
const PATIENCE: Duration = Duration::from_secs(20);

/// One connection to nginx or to SQLite.
struct Client(BufReader<TcpStream>);

impl Client {
    fn connect(bed: &Bed, lan: Option<IpAddr>, port: u16) -> io::Result<Self> {
        let connect = |address| TcpStream::connect_timeout(&(address, port).into(), Duration::from_secs(2));
        let stream = match lan {
            Some(guest) => connect(guest)?,
            None => {
                let primary = Subnet::Ipv4.node(bed.primary());
                bed.outside.at(|| connect(primary))?
            }
        };
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(PATIENCE))?;
        Ok(Self(BufReader::new(stream)))
    }

    fn line(&mut self) -> io::Result<String> {
        self.0.by_ref().lines().next().unwrap_or(Err(io::ErrorKind::UnexpectedEof.into()))
    }

    /// Returns the status and the body. `start` is the request's method and path.
    fn request(&mut self, start: &str, headers: &str, body: &[u8]) -> io::Result<(u16, Vec<u8>)> {
        let head = format!("{start} HTTP/1.1\r\nHost: a\r\nContent-Length: {}\r\n{headers}\r\n", body.len());
        self.0.get_mut().write_all(&[head.as_bytes(), body].concat())?;
        let status = self.line()?[9..12].parse().unwrap();
        let mut answer = Vec::new();
        loop {
            let line = self.line()?;
            if let Some(length) = line.strip_prefix("Content-Length: ") {
                answer.resize(length.parse().unwrap(), 0);
            } else if line.is_empty() {
                return self.0.read_exact(&mut answer).map(|()| (status, answer));
            }
        }
    }

    fn query(&mut self, statements: &str) -> io::Result<String> {
        self.0.get_mut().write_all(format!("{statements}\n").as_bytes())?;
        self.line()
    }
}

/// What the clients were told.
#[derive(Default)]
struct Told {
    /// The contents of each file, or none if it is gone.
    files: BTreeMap<String, Option<Vec<u8>>>,
    rows: u64,
}

struct Trial {
    bed: Bed,
    lan: Option<IpAddr>,
    acknowledged: u64,
}

impl Trial {
    fn start(bed: Bed, lan: Option<IpAddr>, options: &str) -> Self {
        bed.script(r#"cp -r "$SOURCE/../testdata/compose/dav" ."#);
        create(
            &bed,
            &format!("--compose dav --image-archive compose-images/nginx-1.tar --durability disk {options}"),
        );
        Self { bed, lan, acknowledged: 0 }
    }

    fn web(&self) -> Client {
        self.bed.until("nginx", || {
            let mut client = Client::connect(&self.bed, self.lan, SITE).ok()?;
            client.request("GET /ready", "", b"").ok().map(|_| client)
        })
    }

    fn database(&self) -> Client {
        let mut client = Client::connect(&self.bed, self.lan, SQLITE).unwrap();
        let settings = "pragma synchronous = normal; create table if not exists numbers (round, number);";
        assert_eq!(client.query("pragma journal_mode = wal;").unwrap(), "wal");
        client.query(&format!("{settings} select 1;")).unwrap();
        client
    }

    /// Makes the write with this number, and records what its answer promises.
    fn write(web: &mut Client, database: &mut Client, told: &mut Told, round: u64, step: u64) {
        let name = |step: u64| format!("/{round}-{step}");
        let contents = |step: u64| noise(round << 16 | step, 1 + (step as usize * 9_973) % 70_000);
        let mut send = |start: String, headers: &str, body: &[u8]| {
            let (status, _) = web.request(&start, headers, body).unwrap();
            assert!(matches!(status, 201 | 204), "{start}: {status}");
        };
        match step % 5 {
            0 | 1 => {
                send(format!("PUT {}", name(step)), "", &contents(step));
                told.files.insert(name(step), Some(contents(step)));
            }
            2 => {
                send(format!("MOVE {}", name(step - 2)), &format!("Destination: {}\r\n", name(step)), b"");
                told.files.extend([(name(step - 2), None), (name(step), Some(contents(step - 2)))]);
            }
            3 => {
                send(format!("DELETE {}", name(step - 2)), "", b"");
                told.files.insert(name(step - 2), None);
            }
            _ => {
                database.query(&format!("insert into numbers values ({round}, {step}); select 1;")).unwrap();
                told.rows += 1;
            }
        }
    }

    /// Kills the primary at once after an answer, whose kind changes with each round. Returns what has been lost.
    fn kill_after_writes(&mut self, round: u64) -> Vec<String> {
        self.bed.wait_until_protected();
        let primary = self.bed.primary();
        let mut web = self.web();
        let mut database = self.database();
        let mut told = Told::default();
        for step in 0..=20 + round {
            Self::write(&mut web, &mut database, &mut told, round, step);
            self.acknowledged += 1;
        }
        self.bed.kill(primary);
        let began = Instant::now();
        let mut web = self.web();
        println!("round {round}: nginx answers after {} s", began.elapsed().as_secs());
        let mut lost = Vec::new();
        for (name, contents) in told.files {
            let (status, found) = web.request(&format!("GET {name}"), "", b"").unwrap();
            if (status == 200).then_some(found) != contents {
                lost.push(name);
            }
        }
        let rows =
            self.database().query(&format!("select count(*) from numbers where round = {round};")).unwrap();
        if rows != told.rows.to_string() {
            lost.push(format!("{rows} of {} rows", told.rows));
        }
        lost
    }

    fn survive_kills(&mut self) {
        let kills =
            std::env::var("SUSTAIN_BARRIER_KILLS").ok().and_then(|text| text.parse().ok()).unwrap_or(20);
        for round in 0..kills {
            assert_eq!(self.kill_after_writes(round), [""; 0], "round {round}");
        }
        self.web().request("GET /after-all-kills", "", b"").unwrap();
        self.bed
            .until("the whole log", || self.bed.run("logs app").contains("/after-all-kills").then_some(()));
        println!("{}", json!({ "kills": kills, "acknowledged": self.acknowledged, "acknowledged_lost": 0 }));
    }

    fn has_barrier(&self) -> bool {
        output(&mut self.bed.snapctl(0, "exec app -- nft list table inet barrier")).is_ok()
    }

    /// Returns the reads and the small uploads a second, and the megabytes a second of a large one.
    fn rates(&self) -> [f64; 3] {
        let mut web = self.web();
        let mut rate = |start: &str, body: &[u8]| {
            let began = Instant::now();
            let mut count = 0.0;
            while began.elapsed() < Duration::from_secs(3) {
                assert!(web.request(start, "", body).unwrap().0 < 300);
                count += 1.0;
            }
            count / began.elapsed().as_secs_f64()
        };
        let small = rate("PUT /small", &noise(1, 4_096));
        let reads = rate("GET /small", b"");
        [reads, small, 16.0 * rate("PUT /large", &noise(2, 16_000_000))]
    }
}

#[test]
#[ignore = "needs the appliance, its test images and root; make test-compose SLICE=uploads runs it"]
fn guest_keeps_answered_writes_through_kills() {
    Trial::start(Bed::new(), None, "").survive_kills();
}

#[test]
#[ignore = "needs the appliance, its test images, dnsmasq and root; make test-compose SLICE=uploads runs it"]
fn guest_on_the_lan_keeps_answered_writes_through_kills() {
    in_namespaces(|| {
        let bed = Bed::with_settings("lan-interface = 'eth0'");
        let _dhcp = become_router(bed.cluster.network(), bed.cluster.directory());
        Trial::start(bed, Some(GUEST.into()), &LAN.join(" ")).survive_kills();
    });
}

#[test]
#[ignore = "needs the appliance, its test images and root; make test-compose SLICE=barrier runs it"]
fn guest_has_its_barrier_only_where_it_would_lose_writes() {
    let mut trial = Trial::start(Bed::new(), None, "");
    let mut rates = [Vec::new(), Vec::new()];
    for _ in 0..3 {
        for (order, rates) in ["unneeded", "needed"].into_iter().zip(&mut rates) {
            trial.bed.run(&format!("exec app -- /usr/lib/sustain/barrier {order}"));
            rates.push(trial.rates());
        }
    }
    let [without, with] =
        rates.map(|rounds| [0, 1, 2].map(|at| median(&Vec::from_iter(rounds.iter().map(|it| it[at])))));
    println!("{}", json!({ "figures": ["reads", "small uploads", "MB"], "without": without, "with": with }));

    let mut web = trial.web();
    trial.bed.run("exec app -- killall -STOP sustain-barrier");
    web.request("PUT /held", "", b"a").unwrap_err();
    trial
        .bed
        .until("the reason", || trial.bed.run("status").contains("has not synced its files").then_some(()));
    trial.bed.run("exec app -- killall -KILL sustain-barrier");
    assert_eq!(trial.web().request("GET /held", "", b"").unwrap().1, b"a");

    // Only a reboot forgets the files that a failed sync has left in memory.
    let boot = || output(&mut trial.bed.snapctl(0, "exec app -- cat /proc/sys/kernel/random/boot_id")).ok();
    let first = boot().unwrap();
    let mut web = trial.web();
    trial.bed.run("exec app -- mount -o remount,abort /data");
    // This sets the flag of a change. The guest may reboot before the command has ended.
    let _ = output(&mut trial.bed.snapctl(0, "exec app -- sh -c 'echo 0 >/sys/kernel/tracing/tracing_on'"));
    web.request("GET /held", "", b"").unwrap_err();
    trial.bed.until("the reboot", || boot().filter(|boot| *boot != first));
    assert_eq!(trial.web().request("GET /held", "", b"").unwrap().1, b"a");

    trial.bed.run("service set app --yes --durability sync");
    trial.bed.until("the end of the barrier", || (!trial.has_barrier()).then_some(()));
    trial.bed.run("service set app --yes --durability disk");
    trial.bed.until("the barrier", || trial.has_barrier().then_some(()));

    assert_has(&trial.bed.run("service update app --reply-barrier=false"), "updated app");
    let lost = (0..5).map(|round| trial.kill_after_writes(round)).find(|lost| !lost.is_empty());
    println!("without the barrier, a kill has lost {:?}", lost.unwrap());
}
