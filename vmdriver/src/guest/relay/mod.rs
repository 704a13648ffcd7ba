//! Forwards that lead over a guest's serial ports. A guest on the LAN needs them for its probes, because its own host
//! cannot connect to it. They also work while the guest has no address, and in a drill, which has no LAN.

mod program;
mod report;

use std::io;
use std::net::TcpListener;

use self::program::ProgramRelay;
use super::channel::ChannelLink;
use super::handle::Guest;
use crate::spec::PortForward;

/// What serves the connections of a forward. Dropping it closes the port.
#[derive(Debug)]
enum Relay {
    Report { _link: ChannelLink },
    Program { _relay: ProgramRelay },
}

/// The serial forwards of one QEMU.
#[derive(Debug)]
pub(crate) struct SerialForwards {
    report_port: Option<u16>,
    /// The forwards with their actual ports, and in the same order their relays.
    assigned: Vec<PortForward>,
    relays: Vec<Relay>,
}

impl SerialForwards {
    pub(crate) const fn new(report_port: Option<u16>) -> Self {
        Self { report_port, assigned: Vec::new(), relays: Vec::new() }
    }

    pub(crate) fn assigned(&self) -> &[PortForward] {
        &self.assigned
    }

    /// Keeps or opens one forward for each guest port of `wanted`, and closes the others.
    pub(crate) fn replace(&mut self, guest: &mut Guest, wanted: &[PortForward]) -> io::Result<()> {
        for at in (0..self.assigned.len()).rev() {
            if wanted.iter().all(|forward| forward.guest_port != self.assigned[at].guest_port) {
                self.assigned.remove(at);
                self.relays.remove(at);
            }
        }
        for &PortForward { host, guest_port } in wanted {
            if self.assigned.iter().any(|forward| forward.guest_port == guest_port) {
                continue;
            }
            let listener = TcpListener::bind(host)?;
            let host = listener.local_addr()?;
            self.relays.push(if self.report_port == Some(guest_port) {
                Relay::Report { _link: report::serve(listener, guest)? }
            } else {
                Relay::Program { _relay: ProgramRelay::start(listener, guest, guest_port)? }
            });
            self.assigned.push(PortForward { host, guest_port });
        }
        Ok(())
    }
}
