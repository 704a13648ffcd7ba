//! The port forwards of a running QEMU: finds the ports that it assigned, and adds and removes forwards.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use serde_json::json;

use super::command_line::{NETWORK_ID, forward_rule};
use crate::error::{ControlError, QmpError};
use crate::guest::{Guest, SerialForwards};
use crate::limits::QMP_COMMAND_TIMEOUT;
use crate::qmp::Client;
use crate::spec::{MachineSpec, PortForward};

/// The forwards in effect.
#[derive(Debug)]
pub(crate) enum Forwards {
    Network(NetworkForwards),
    Serial(SerialForwards),
}

impl Forwards {
    /// Finds or opens the forwards of a QEMU that has just started.
    pub(crate) fn start(qmp: &mut Client, guest: &mut Guest, spec: &MachineSpec) -> Result<Self, QmpError> {
        if spec.lan_mac.is_none() {
            return NetworkForwards::find(qmp, &spec.forwards).map(Self::Network);
        }
        let mut forwards = SerialForwards::new(spec.report_port);
        forwards.replace(guest, &spec.forwards).map_err(|source| QmpError::Io { source })?;
        Ok(Self::Serial(forwards))
    }

    pub(crate) fn assigned(&self) -> &[PortForward] {
        match self {
            Self::Network(forwards) => &forwards.assigned,
            Self::Serial(forwards) => forwards.assigned(),
        }
    }

    pub(crate) fn replace(
        &mut self,
        qmp: &mut Client,
        guest: &mut Guest,
        wanted: &[PortForward],
    ) -> Result<(), ControlError> {
        match self {
            Self::Network(forwards) => forwards.replace(qmp, wanted),
            Self::Serial(forwards) => forwards.replace(guest, wanted).map_err(|source| ControlError::Qmp {
                doing: "changing a forward",
                source: QmpError::Io { source },
            }),
        }
    }
}

/// The forwards of QEMU's user network.
#[derive(Debug)]
pub(crate) struct NetworkForwards {
    /// As requested, possibly with port 0.
    wanted: Vec<PortForward>,
    /// The same forwards, with their actual ports.
    assigned: Vec<PortForward>,
}

impl NetworkForwards {
    /// Finds the ports of the forwards that QEMU was started with.
    pub(crate) fn find(qmp: &mut Client, wanted: &[PortForward]) -> Result<Self, QmpError> {
        Ok(Self { wanted: wanted.to_vec(), assigned: assigned_ports(qmp, wanted)? })
    }

    /// Makes `wanted` the forwards, in that order. Established connections are not affected.
    pub(crate) fn replace(&mut self, qmp: &mut Client, wanted: &[PortForward]) -> Result<(), ControlError> {
        let failed = |source| ControlError::Qmp { doing: "changing a forward", source };
        let count = |list: &[PortForward], one| list.iter().filter(|forward| **forward == one).count();
        // Removals come first, because they may free an address.
        for at in (0..self.wanted.len()).rev() {
            if count(&self.wanted, self.wanted[at]) > count(wanted, self.wanted[at]) {
                let command = format!("hostfwd_remove {NETWORK_ID} tcp:{}", self.assigned[at].host);
                monitor(qmp, &command).map_err(failed)?;
                self.wanted.remove(at);
                self.assigned.remove(at);
            }
        }
        for (at, forward) in wanted.iter().enumerate() {
            if !self.wanted[at..].contains(forward) {
                let reason = monitor(qmp, &format!("hostfwd_add {NETWORK_ID} {}", forward_rule(forward)));
                let reason = reason.map_err(failed)?.trim().to_owned();
                if !reason.is_empty() {
                    return Err(ControlError::Forward { host: forward.host, reason });
                }
                self.assigned =
                    assigned_ports(qmp, &[&self.assigned[..], &[*forward]].concat()).map_err(failed)?;
                self.wanted.push(*forward);
            }
            let found = at + self.wanted[at..].iter().position(|known| known == forward).unwrap_or_default();
            self.wanted.swap(at, found);
            self.assigned.swap(at, found);
        }
        Ok(())
    }
}

/// Runs a command of QEMU's text monitor, and returns its output. QMP has no commands for the user network.
fn monitor(qmp: &mut Client, command: &str) -> Result<String, QmpError> {
    let output =
        qmp.execute("human-monitor-command", json!({ "command-line": command }), QMP_COMMAND_TIMEOUT)?;
    Ok(output.as_str().unwrap_or_default().to_owned())
}

fn assigned_ports(qmp: &mut Client, wanted: &[PortForward]) -> Result<Vec<PortForward>, QmpError> {
    if wanted.iter().all(|forward| forward.host.port() != 0) {
        return Ok(wanted.to_vec());
    }
    resolve(wanted, &monitor(qmp, "info usernet")?)
        .ok_or(QmpError::Protocol { what: "no row for a forwarded port" })
}

/// Fills in the assigned ports from QEMU's `info usernet` table. Returns `None` if one is missing.
fn resolve(wanted: &[PortForward], table: &str) -> Option<Vec<PortForward>> {
    let mut listening: Vec<PortForward> = table.lines().filter_map(parse_row).collect();
    // Explicitly requested ports are not candidates.
    let fixed: BTreeSet<SocketAddr> =
        wanted.iter().filter(|forward| forward.host.port() != 0).map(|forward| forward.host).collect();
    listening.retain(|row| !fixed.contains(&row.host));
    let mut resolved = Vec::with_capacity(wanted.len());
    for forward in wanted {
        if forward.host.port() != 0 {
            resolved.push(*forward);
            continue;
        }
        let fits =
            |row: &PortForward| row.guest_port == forward.guest_port && row.host.ip() == forward.host.ip();
        let position = listening.iter().position(fits)?;
        resolved.push(listening.swap_remove(position));
    }
    Some(resolved)
}

/// `  TCP[HOST_FORWARD]  12       127.0.0.1 37123       10.0.2.15  8080     0     0`
fn parse_row(row: &str) -> Option<PortForward> {
    let mut words = row.split_whitespace();
    if words.next()? != "TCP[HOST_FORWARD]" {
        return None;
    }
    let _descriptor = words.next()?;
    // QEMU writes * for all addresses.
    let address = match words.next()? {
        "*" => IpAddr::from([0, 0, 0, 0]),
        text => text.parse().ok()?,
    };
    let host = SocketAddr::new(address, words.next()?.parse().ok()?);
    let _guest_address = words.next()?;
    Some(PortForward { host, guest_port: words.next()?.parse().ok()? })
}

#[cfg(test)]
mod tests {
    use super::*;

    const TABLE: &str = "Hub -1 (net0):\r
  Protocol[State]    FD  Source Address  Port   Dest. Address  Port RecvQ SendQ\r
  TCP[HOST_FORWARD]  14       127.0.0.1 40001       10.0.2.15  8080     0     0\r
  TCP[HOST_FORWARD]  13               * 40002       10.0.2.15    25     0     0\r
  TCP[HOST_FORWARD]  12       127.0.0.1  9000       10.0.2.15  8080     0     0\r
  TCP[ESTABLISHED]   20       127.0.0.1 40001       10.0.2.15  8080     0     0\r
";

    fn forward(host: &str, guest_port: u16) -> PortForward {
        PortForward { host: host.parse().unwrap(), guest_port }
    }

    #[test]
    fn assigned_ports_are_resolved_and_fixed_ones_kept() {
        let wanted =
            [forward("127.0.0.1:9000", 8080), forward("0.0.0.0:0", 25), forward("127.0.0.1:0", 8080)];
        let expected =
            [forward("127.0.0.1:9000", 8080), forward("0.0.0.0:40002", 25), forward("127.0.0.1:40001", 8080)];
        assert_eq!(resolve(&wanted, TABLE).unwrap(), expected);
    }

    #[test]
    fn a_port_missing_from_the_table_is_an_error() {
        assert_eq!(resolve(&[forward("127.0.0.1:0", 81)], TABLE), None);
        assert_eq!(resolve(&[forward("127.0.0.1:0", 25)], TABLE), None);
        assert_eq!(
            resolve(&[forward("127.0.0.1:0", 8080)], "TCP[HOST_FORWARD] 1 x y z\nTCP[HOST_FORWARD]"),
            None
        );
        let twice = [forward("127.0.0.1:0", 8080), forward("127.0.0.1:0", 8080)];
        let one_row = "TCP[HOST_FORWARD]  14 127.0.0.1 40001 10.0.2.15 8080 0 0";
        assert_eq!(resolve(&twice, one_row), None);
    }
}
