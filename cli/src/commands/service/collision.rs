//! Detects port conflicts between services on one machine.

use std::fmt;
use std::net::{IpAddr, SocketAddr};

use sustain_proto::ServiceName;

/// An address on which a node will listen.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Listener<'a> {
    /// The node's name.
    pub(super) node: &'a str,
    /// The node's cluster address, which identifies its machine.
    pub(super) machine: IpAddr,
    /// The service that uses the port.
    pub(super) service: &'a ServiceName,
    /// The listen address.
    pub(super) listen: SocketAddr,
}

impl fmt::Display for Listener<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} (service {}, {})", self.node, self.service, self.listen)
    }
}

/// Returns the first pair of listeners that conflict.
pub(super) fn collision<'a>(listeners: &[Listener<'a>]) -> Option<(Listener<'a>, Listener<'a>)> {
    let pairs = listeners
        .iter()
        .enumerate()
        .flat_map(|(at, one)| listeners[at + 1..].iter().map(move |two| (*one, *two)));
    let mut pairs = pairs.filter(|(one, two)| collide(one, two));
    pairs.next()
}

fn collide(one: &Listener<'_>, two: &Listener<'_>) -> bool {
    let both_loopback = one.machine.is_loopback() && two.machine.is_loopback();
    let same_machine = one.machine == two.machine || both_loopback;
    let (first, second) = (one.listen.ip(), two.listen.ip());
    let overlap = first == second || first.is_unspecified() || second.is_unspecified();
    same_machine && overlap && one.listen.port() == two.listen.port()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether nodes `a` and `b` conflict, given their machines and listen addresses.
    fn found(machines: [&str; 2], listen: [&str; 2]) -> bool {
        let service: ServiceName = "web".parse().unwrap();
        let listener = |at: usize| Listener {
            node: ["a", "b"][at],
            machine: machines[at].parse().unwrap(),
            service: &service,
            listen: listen[at].parse().unwrap(),
        };
        collision(&[listener(0), listener(1)]).is_some()
    }

    #[test]
    fn ports_collide_on_one_machine_only() {
        let (here, there) = ("192.0.2.1", "192.0.2.2");
        assert!(found([here, here], ["192.0.2.1:80", "192.0.2.1:80"]));
        assert!(found([here, here], ["0.0.0.0:80", "192.0.2.1:80"]), "the wildcard covers that address");
        assert!(!found([here, here], ["192.0.2.1:80", "192.0.2.1:81"]));
        assert!(!found([here, there], ["0.0.0.0:80", "0.0.0.0:80"]));
        assert!(!found([here, there], ["127.0.0.1:80", "127.0.0.1:80"]), "each machine has its own loopback");
        assert!(
            found(["127.0.0.1", "127.0.0.2"], ["0.0.0.0:80", "0.0.0.0:80"]),
            "both nodes are on this machine"
        );
        assert!(!found(["127.0.0.1", "127.0.0.2"], ["127.0.0.1:80", "127.0.0.2:80"]));
    }
}
