//! A Gitea with PostgreSQL moves in, runs on the LAN in disk mode, and leaves again. `make test-compose` runs it.

use std::net::{TcpStream, UdpSocket};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use serde_json::json;
use sustain_testkit::process::output;

use super::bed::{Bed, TIMEOUT};
use super::{Running, assert_has};
use crate::connections::lan::{GUEST, LAN, ROUTER, become_router};
use crate::layouts::in_namespaces;

const CREATE: &str = "service create git --compose gitea --durability disk --cpu qemu64 --health-timeout 20m \
    --import-volume database=old/database --import-volume repositories=old/repositories \
    --image-archive gitea-images/gitea.tar --image-archive gitea-images/postgres.tar \
    --image-archive gitea-images/avahi.tar --probe http:/api/healthz --probe-port 3000";

const PUSH: &str = r#"git clone -q "http://owner:$(cat old/token)@$GITEA/owner/first.git" work; cd work
    git -c user.name=Owner -c user.email=owner@example.org commit -q --allow-empty -m moved
    git push -q origin main; git rev-parse HEAD"#;

/// A script of a client on the LAN.
fn client(bed: &Bed, script: &str) -> Command {
    let mut shell = Command::new("sh");
    shell.env_clear().env("PATH", std::env::var_os("PATH").unwrap()).env("GITEA", format!("{GUEST}:3000"));
    shell.current_dir(bed.path("")).args(["-ec", script]);
    shell
}

fn describe(bed: &Bed) -> String {
    // The time covers a boot of the emulated guest and of its containers.
    bed.cluster.wait_up_to(3 * TIMEOUT, "Gitea", || {
        std::thread::sleep(Duration::from_secs(2));
        output(&mut client(bed, "gitea/describe http://$GITEA")).ok()
    })
}

/// Waits until the container in the guest's network answers for `gitea.local`.
fn resolve_by_multicast(bed: &Bed) {
    let socket = UdpSocket::bind((ROUTER, 0)).unwrap();
    socket.set_read_timeout(Some(Duration::from_secs(2))).unwrap();
    let mut answer = [0; 512];
    let length = bed.until("an mDNS answer", || {
        socket
            .send_to(b"\0\x01\0\0\0\x01\0\0\0\0\0\0\x05gitea\x05local\0\0\x01\0\x01", "224.0.0.251:5353")
            .unwrap();
        socket.recv(&mut answer).ok()
    });
    assert!(answer[..length].ends_with(&GUEST.octets()), "{:?}", &answer[..length]);
}

/// Creates issues, and kills the primary just after a push. Returns the ends of the lines that were acknowledged.
fn write_until_killed(bed: &mut Bed) -> Vec<String> {
    let mut create = client(
        bed,
        r#"curl -fsS -m 60 -H "Authorization: token $(cat old/token)" \
        --json "{\"title\": \"$TITLE\"}" "http://$GITEA/api/v1/repos/owner/second/issues""#,
    );
    let primary = bed.primary();
    let is_killed = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            let titles = (0..200)
                .map(|number| format!("written-{number}"))
                .take_while(|_| !is_killed.load(Ordering::SeqCst));
            Vec::from_iter(titles.filter(|title| output(create.env("TITLE", title)).is_ok()))
        });
        let commit = output(&mut client(bed, PUSH));
        bed.kill(primary);
        is_killed.store(true, Ordering::SeqCst);
        [writer.join().unwrap(), vec![format!("refs/heads/main {}", commit.unwrap().trim())]].concat()
    })
}

#[test]
#[ignore = "needs the appliance, Gitea's images, dnsmasq and root; make test-compose runs it"]
fn guest_with_gitea_survives_the_nemesis() {
    in_namespaces(|| {
        let mut bed = Bed::with_settings("lan-interface = 'eth0'");
        let dhcp = become_router(bed.cluster.network(), bed.cluster.directory());
        bed.script(
            r#"ln -s "$SOURCE/../testdata/compose/gitea" "$TARGET/gitea-images" .
            mkdir old new; gitea/on-host gitea-images old seed"#,
        );
        let original = bed.script("gitea/on-host gitea-images old describe");
        assert_has(&original, "ref owner/second refs/tags/v1");

        let began = Instant::now();
        let printed = Running::start(&bed, 0, &format!("{CREATE} {}", LAN.join(" "))).finish(&bed, 0);
        let create_s = began.elapsed().as_secs();
        println!("{printed}");
        assert_has(&printed, &format!("the address {GUEST}"));
        assert_eq!(describe(&bed), original);
        resolve_by_multicast(&bed);
        output(&mut client(&bed, &format!("ip route add 172.29.224.0/19 via {GUEST}"))).unwrap();
        let container = bed.run("exec git -c db -- grep ^172 /etc/hosts");
        for address in [GUEST, container.split_whitespace().next().unwrap().parse().unwrap()] {
            TcpStream::connect_timeout(&(address, 5432).into(), Duration::from_secs(10)).unwrap_err();
        }
        for words in ["containers: db (healthy), gitea (healthy), mdns (running)", "git is safe"] {
            bed.until(words, || bed.run("status").contains(words).then_some(()));
        }

        // The guest must boot with its address although the DHCP server is down too.
        drop(dhcp);
        let acknowledged = write_until_killed(&mut bed);
        println!("killed after {} writes", acknowledged.len());
        let served = describe(&bed);
        let lost = acknowledged.iter().filter(|end| !served.lines().any(|line| line.ends_with(*end))).count();
        resolve_by_multicast(&bed);
        bed.until("safety", || bed.run("status").contains("git is safe").then_some(()));

        bed.run("service stop git --yes --timeout 10m");
        for volume in ["database", "repositories"] {
            bed.run(&format!("cp --keep-owners git:/data/docker/volumes/git_{volume}/_data new/{volume}"));
        }
        assert_eq!(bed.script("gitea/on-host gitea-images new describe"), served);
        println!(
            "{}",
            json!({ "create_s": create_s, "acknowledged": acknowledged.len(), "acknowledged_lost": lost })
        );
        assert!(lost == 0 && acknowledged.len() > 1);
    });
}
