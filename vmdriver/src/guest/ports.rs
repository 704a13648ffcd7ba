//! The guest's serial ports: for the guest agent, the channel, and the data of programs.

use std::os::unix::net::UnixStream;

use serde_json::{Value, json};

use super::channel::CHANNEL_PORT;
use crate::error::QmpError;
use crate::limits::QMP_COMMAND_TIMEOUT;
use crate::qmp::Client;

/// The default port of qemu-guest-agent.
const AGENT_PORT: &str = "org.qemu.guest_agent.0";

/// The port that streams the input and output of guest programs.
pub(crate) const DATA_PORT: &str = "org.sustain.data.0";

/// The bus for the ports. These devices have fixed PCI slots, away from those that QEMU assigns automatically,
/// because a saved state requires the same device in the same slot.
const BUS: &str = "virtio-serial-pci,id=serial0,max_ports=4,bus=pcie.0,addr=0x10";

/// A source of randomness that differs on every host.
const RANDOM: &str = "virtio-rng-pci,id=rng0,bus=pcie.0,addr=0x11";

/// Makes the guest kernel (Linux 5.18 and newer) reseed its random number generator immediately after a restore. Each
/// QEMU process generates a new id.
const GENERATION: &str = "vmgenid,id=vmgenid0,guid=auto";

/// The `-device` arguments for QEMU.
pub(crate) const DEVICES: [&str; 3] = [BUS, RANDOM, GENERATION];

/// A port's name in the guest, its number on the bus, and its ids in QEMU.
struct Port {
    name: &'static str,
    number: u32,
    device: &'static str,
    chardev: &'static str,
}

/// Port 0 is reserved for consoles.
const AGENT: Port = Port { name: AGENT_PORT, number: 1, device: "agent0", chardev: "agent-socket0" };
const CHANNEL: Port = Port { name: CHANNEL_PORT, number: 2, device: "channel0", chardev: "channel-socket0" };
const DATA: Port = Port { name: DATA_PORT, number: 3, device: "data0", chardev: "data-socket0" };

/// Attaches the ports that every VM has to a paused QEMU, before any state is loaded. Returns the host ends of the
/// agent's port and of the channel's.
pub(crate) fn plug_both(qmp: &mut Client) -> Result<(UnixStream, UnixStream), QmpError> {
    Ok((plug(qmp, &AGENT)?, plug(qmp, &CHANNEL)?))
}

/// Attaches the data port and returns its host end. A state can be loaded only with the ports that it was saved with.
pub(crate) fn plug_data(qmp: &mut Client) -> Result<UnixStream, QmpError> {
    plug(qmp, &DATA)
}

/// Removes the data port, unless a program has it open. Returns whether it did.
pub(crate) fn unplug_data(qmp: &mut Client) -> Result<bool, QmpError> {
    if open_ports(qmp)?.data {
        return Ok(false);
    }
    qmp.execute("device_del", json!({ "id": DATA.device }), QMP_COMMAND_TIMEOUT).map(|_| true)
}

fn plug(qmp: &mut Client, port: &Port) -> Result<UnixStream, QmpError> {
    let ours = qmp.connect_chardev("chardev-add", port.chardev)?;
    let device = json!({
        "driver": "virtserialport", "bus": "serial0.0", "nr": port.number,
        "id": port.device, "chardev": port.chardev, "name": port.name,
    });
    qmp.execute("device_add", device, QMP_COMMAND_TIMEOUT)?;
    Ok(ours)
}

/// Which ports the guest has open.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct OpenPorts {
    pub(crate) agent: bool,
    pub(crate) channel: bool,
    pub(crate) data: bool,
}

/// Asks QEMU which ports the guest has open.
pub(crate) fn open_ports(qmp: &mut Client) -> Result<OpenPorts, QmpError> {
    let list = qmp.execute("query-chardev", json!({}), QMP_COMMAND_TIMEOUT)?;
    let is_open = |port: &Port| {
        let found = list.as_array().into_iter().flatten().find(|entry| entry["label"] == port.chardev);
        found.and_then(|entry| entry["frontend-open"].as_bool()).unwrap_or(false)
    };
    Ok(OpenPorts { agent: is_open(&AGENT), channel: is_open(&CHANNEL), data: is_open(&DATA) })
}

/// Whether the agent's port is open, if the guest has opened or closed it since the last call. Does no I/O.
pub(crate) fn take_agent_change(qmp: &mut Client) -> Option<bool> {
    qmp.take_port_change(AGENT.device)
}

/// Announces the guest's MAC address to the network, as after a live migration.
pub(crate) fn announce(qmp: &mut Client) -> Result<(), QmpError> {
    let rounds: Value = json!({ "initial": 50, "max": 550, "rounds": 5, "step": 100 });
    qmp.execute("announce-self", rounds, QMP_COMMAND_TIMEOUT).map(drop)
}
