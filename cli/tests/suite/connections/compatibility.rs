//! Services on a host that cannot provide a gateway.

use std::net::Ipv4Addr;

use super::service::{NODES, Service};
use crate::support::PROGRAM;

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
