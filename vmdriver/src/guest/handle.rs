//! The VM's handle to its guest: agent, channel and clock.

use std::sync::Arc;
use std::thread;
use std::time::Instant;

use parking_lot::Mutex;
use sustain_proto::ServiceName;

use super::agent::Agent;
use super::clock::{Clock, ClockHistory};
use super::ports::{self, OpenPorts};
use super::read_gate::ReadGate;
use super::shutdown::shut_down;
use super::wake::wake;
use crate::driver::{ChannelEnd, GuestAgent, PortReader, WakeReport, WakeStep};
use crate::error::{GuestError, QmpError};
use crate::qmp::Client;

/// A guest's agent and channel.
#[derive(Debug)]
pub(crate) struct Guest {
    pub(super) agent: Agent,
    channel: Option<ChannelEnd>,
    woken: Arc<Mutex<Option<WakeReport>>>,
    pub(crate) clock: Arc<Clock>,
    /// Whether the current clock warning has been logged.
    warned: bool,
    /// The last request to shut down through the agent.
    shutdown: Option<thread::JoinHandle<()>>,
}

impl Drop for Guest {
    fn drop(&mut self) {
        self.clock.close();
    }
}

impl Guest {
    /// Attaches the ports to a paused QEMU, before any state is loaded.
    pub(crate) fn plug(qmp: &mut Client) -> Result<Self, QmpError> {
        let (agent, stream) = ports::plug_both(qmp)?;
        let channel = Some(ChannelEnd { stream, waiting: false });
        Ok(Self {
            agent: Agent::new(agent),
            channel,
            woken: Arc::default(),
            clock: Arc::default(),
            warned: false,
            shutdown: None,
        })
    }

    /// Attaches the data port: before the boot, before loading a state that has it, or to a running guest.
    pub(crate) fn plug_data(&self, qmp: &mut Client) -> Result<(), QmpError> {
        ports::plug_data(qmp).map(|stream| self.agent.set_data_port(stream))
    }

    /// Called when the guest starts booting.
    pub(crate) fn booted(&self) {
        self.clock.booted(Instant::now());
        self.maintain_clock_after(|_| {});
    }

    /// Called right after a restored guest resumes. Failures are reported but never fail the restore. Steps that need
    /// the agent run in the background.
    pub(crate) fn restored(&mut self, qmp: &mut Client, history: ClockHistory, may_be_frozen: bool) {
        let started = Instant::now();
        let network = WakeStep::of(ports::announce(qmp).map_err(Into::into), started);
        let open = ports::open_ports(qmp).unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot determine which ports the restored guest has open");
            OpenPorts { agent: true, channel: true, data: true }
        });
        if let Some(channel) = &mut self.channel {
            channel.waiting = open.channel;
        }
        let agent = open.agent.then(|| self.agent.clone());
        let woken = Arc::clone(&self.woken);
        self.agent.set_freezing(may_be_frozen && open.agent);
        self.clock.restored(history);
        self.clock.set_has_agent(open.agent);
        self.maintain_clock_after(move |clock| {
            let report = wake(network, agent.as_ref(), clock);
            *woken.lock() = Some(report);
            if let (Some(agent), true) = (&agent, may_be_frozen) {
                agent.end_freeze();
            }
            agent.iter().for_each(Agent::end_orphans);
            agent.iter().filter(|_| open.data).for_each(Agent::end_streamed_orphan);
        });
    }

    fn maintain_clock_after(&self, first: impl FnOnce(&Clock) + Send + 'static) {
        let (agent, clock) = (self.agent.clone(), Arc::clone(&self.clock));
        // The thread ends after `self` is dropped: each of its commands has a deadline, and all fail when QEMU ends.
        let spawned = thread::Builder::new().name("guest-clock".to_owned()).spawn(move || {
            first(&clock);
            clock.maintain(&agent);
        });
        if let Err(error) = spawned {
            self.clock.abandon(format!("cannot start a thread: {error}"));
        }
    }

    /// Passes the VM's state on to the clock, and logs a warning once each time that one arises. Does not block.
    pub(crate) fn update_clock(&mut self, qmp: &mut Client, service: &ServiceName, paused: bool) {
        if let Some(open) = ports::take_agent_change(qmp) {
            self.clock.set_has_agent(open);
        }
        self.clock.set_paused(paused);
        let warning = self.clock.warning(Instant::now());
        if let (false, Some(warning)) = (self.warned, &warning) {
            tracing::warn!(%service, "{warning}");
        }
        self.warned = warning.is_some();
    }

    pub(crate) fn guest_time_ms(&self, qmp: &mut Client, host_ms: u64) -> Result<u64, GuestError> {
        self.agent(qmp)?;
        self.clock.guest_time_ms(&self.agent, host_ms)
    }

    /// Returns the agent.
    ///
    /// # Errors
    /// [`GuestError::Absent`] if no agent is running.
    pub(crate) fn agent(&self, qmp: &mut Client) -> Result<Arc<dyn GuestAgent>, GuestError> {
        let open = ports::open_ports(qmp).map_err(|error| GuestError::Lost { source: error.into() })?;
        if open.agent { Ok(Arc::new(self.agent.clone())) } else { Err(GuestError::Absent) }
    }

    /// Asks the agent, if there is one, to shut the guest down. Does not wait for it.
    pub(crate) fn request_shutdown(&mut self, qmp: &mut Client) {
        let is_pending = self.shutdown.as_ref().is_some_and(|thread| !thread.is_finished());
        if is_pending || self.agent(qmp).is_err() {
            return;
        }
        let agent = self.agent.clone();
        let ask = move || {
            let outcome = shut_down(&mut agent.lock());
            tracing::debug!(?outcome, "asked the guest agent to shut down");
        };
        self.shutdown = thread::Builder::new().name("guest-shutdown".to_owned()).spawn(ask).ok();
    }

    /// Whether the guest's file systems may be frozen at this moment.
    pub(crate) fn may_be_frozen(&self) -> bool {
        self.agent.is_freezing()
    }

    pub(crate) fn read_gate(&self) -> &ReadGate {
        self.agent.read_gate()
    }

    /// Returns a reader whose reads pass the gate.
    pub(crate) fn port_reader(&self) -> PortReader {
        let agent = self.agent.clone();
        Box::new(move |socket, buffer| agent.read_gate().read(socket, buffer))
    }

    pub(crate) fn take_channel(&mut self) -> Option<ChannelEnd> {
        self.channel.take()
    }

    pub(crate) fn take_wake_report(&mut self) -> Option<WakeReport> {
        self.woken.lock().take()
    }
}
