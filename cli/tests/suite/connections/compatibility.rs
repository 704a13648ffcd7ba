//! Services that have no gateway: on a host that cannot provide one, and in a cluster of a release without one.

use std::net::Ipv4Addr;

use super::echo::Traffic;
use super::service::{NAME, NODES, Service, echo_options};
use crate::cluster::Cluster;
use crate::support::{PROGRAM, run_of};
use crate::upgrade::released_snapctl;

/// The address of every client whose own is hidden.
const HIDDEN: Ipv4Addr = Ipv4Addr::new(10, 0, 2, 2);

fn assert_reachable_with_hidden_addresses(service: &Service) {
    for node in 0..NODES {
        let mut client = service.echo(node);
        assert_eq!(client.seen_as.ip(), HIDDEN);
        service.expect("an echo", client.exchange(b"reachable"));
    }
}

#[test]
#[ignore = "make test-connections runs it"]
fn guest_without_a_gateway_is_reachable_and_the_status_says_so() {
    let mut service = Service::on_loopback();
    service.launcher = ["env", "SUSTAIN_TEST_NO_GATEWAY=1", PROGRAM].map(Into::into).into();
    let service = service.with_echo(&["--durability", "async"]);
    let check = |primary| {
        assert_reachable_with_hidden_addresses(&service);
        service.until("the warning", || {
            service.state(primary)["warnings"].to_string().contains("no gateway").then_some(())
        });
    };
    check(0);
    service.move_to(1);
    check(1);
}

#[test]
#[ignore = "needs the released snapctl; make test-connections runs it"]
fn guest_of_the_release_stays_reachable_and_keeps_connections_after_the_upgrade() {
    let old = released_snapctl();
    let mut service = Service::planned(Cluster::planned_with(&old, &std::env::temp_dir(), NODES as u8, &[]));
    let mut add = run_of(&old);
    add.args(["service", "add", NAME, "--interval", "500ms", "--forward", "8080"]).args(echo_options());
    (0..NODES).for_each(|node| _ = add.arg("--config").arg(service.config(node)));
    sustain_testkit::process::output(&mut add).unwrap();
    (0..NODES).for_each(|node| service.start(node));
    // A request that times out while the guest boots may still be counted later.
    service.until("the guest", || service.ask(2, "/peek"));
    let counted = service.until("an increment", || service.ask(2, "/count"));
    // The snapshot has a connection of QEMU's user network.
    let _open = service.echo(2);
    let primary = service.primary();
    service.wait_for_durability(primary);
    (0..NODES).filter(|node| *node != primary).for_each(|node| service.kill(node));
    service.kill_with_vm(primary);

    service.programs.fill(PROGRAM.into());
    service.launcher = vec![PROGRAM.into()];
    (0..NODES).for_each(|node| service.start(node));
    assert_reachable_with_hidden_addresses(&service);
    service.wait_until_protected();
    service.until("the upgrade", || service.at(0, &["upgrade", "--yes"]));
    assert_reachable_with_hidden_addresses(&service);

    // The VM gets its gateway when it next starts on a node.
    let next = |service: &Service| {
        service.wait_until_protected();
        service.move_to((service.primary() + 1) % NODES);
    };
    next(&service);
    assert_reachable_with_hidden_addresses(&service);
    let traffic = [0, 1, 2].map(|node| Traffic::start(service.echo(node)));
    next(&service);
    for mut traffic in traffic {
        traffic.expect_progress(&service);
        traffic.finish(&service);
    }
    assert_eq!(service.until("the counter", || service.ask(2, "/peek")), counted);
}
