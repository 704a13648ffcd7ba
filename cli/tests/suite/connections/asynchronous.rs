//! In asynchronous mode a connection survives if the restored state agrees with what its client has seen.

use super::echo::Traffic;
use super::service::Service;

/// The node with the lowest priority, which stays up.
const ENTRY: usize = 2;

/// A kill that directly follows a snapshot is far from the next one.
const ASYNC: [&str; 4] = ["--durability", "async", "--interval", "4s"];

fn keeps_what_is_safe(options: &[&str], replays_input: bool) {
    let mut service = Service::on_loopback().with_echo(&[&ASYNC, options].concat());
    let (mut idle, busy) = (service.echo(ENTRY), service.echo(ENTRY));
    let (idle_address, busy_address) = (idle.seen_as.to_string(), busy.seen_as.to_string());
    let mut busy = Traffic::start(busy);

    service.move_to(1);
    busy.expect_progress(&service);
    service.wait_until_protected();
    service.shut_down(1);
    busy.expect_progress(&service);
    service.start(1);
    service.expect("the idle client after two handovers", idle.exchange(b"before"));

    service.wait_until_protected();
    let primary = service.primary_other_than(ENTRY);
    // No snapshot has this output, nor the next client.
    busy.expect_progress(&service);
    let unknown = Traffic::start(service.echo(ENTRY));
    service.kill(primary);
    if replays_input {
        service.expect("a request during the failover", idle.exchange(b"meanwhile"));
    }
    busy.expect_reset(&service);
    unknown.expect_reset(&service);
    service.expect("the idle client after a kill", idle.exchange(b"afterwards"));

    service.until("a reset in the guest", || {
        let sockets = service.shell("netstat -tn 2> /dev/null");
        let has = |address: &str| sockets.split_whitespace().any(|word| word == address);
        assert!(has(&idle_address), "{idle_address} is not in {sockets}");
        (!has(&busy_address)).then_some(())
    });
    service.expect("the end of the idle connection", idle.close());
}

#[test]
#[ignore = "make test-connections runs it"]
fn guest_keeps_all_connections_in_a_handover_and_idle_ones_in_a_failover() {
    keeps_what_is_safe(&[], true);
}

/// A merge could bring back input that the old primary received, so none is sent twice.
#[test]
#[ignore = "make test-connections runs it"]
fn guest_with_a_merge_helper_keeps_connections_that_lack_no_input() {
    keeps_what_is_safe(&["--merge-helper", "/bin/true"], false);
}
