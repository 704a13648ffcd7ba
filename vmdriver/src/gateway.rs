//! A VM's [`Router`], shared by the thread that reads the guest's frames, the one that takes snapshots, and the tasks
//! that serve the entry nodes. The thread that changes it also sends the resulting frames.

use std::hash::{BuildHasher, RandomState};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::net::{SendFlags, send};
use sustain_gateway::{GuestPorts, Moment, Router, Settings, Tunnel, TunnelError, Uplink};

use crate::limits::GATEWAY_DOZE_MS;
use crate::spec::SharedHold;

pub(crate) type Wake = Arc<dyn Fn() + Send + Sync>;

/// The primary's end of a VM's client connections. Clones share it. It outlasts a power cycle.
#[derive(Clone)]
pub struct Gateway(Arc<Shared>);

struct Shared {
    state: Mutex<State>,
    hold: Option<SharedHold>,
    created: Instant,
    waiting: Arc<Waiting>,
    /// Called by the hold for as long as it exists.
    _on_release: Wake,
}

/// The tasks that wait for their tunnels.
type Waiting = Mutex<Vec<(Tunnel, Waker)>>;

struct State {
    router: Router,
    wire: Option<Wire>,
}

/// The way to a guest that is powered on.
struct Wire {
    to_guest: Arc<UnixStream>,
    /// Wakes the thread that reads the guest's frames, and when it wakes by itself.
    wake: Wake,
    wakes_ms: u64,
    is_blocked: bool,
}

pub(crate) fn random() -> u64 {
    RandomState::new().hash_one(())
}

impl std::fmt::Debug for Gateway {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Gateway").finish_non_exhaustive()
    }
}

impl PartialEq for Gateway {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Eq for Gateway {}

impl State {
    fn flush(&mut self, moment: &mut Moment<'_>) {
        loop {
            let frames = self.router.transmit(moment);
            let Some(wire) = &mut self.wire else { return frames.clear() };
            wire.is_blocked = !frames.is_empty();
            if !wire.is_blocked {
                return;
            }
            // If QEMU has exited, the thread ends.
            let sent = send(&wire.to_guest, frames, SendFlags::DONTWAIT | SendFlags::NOSIGNAL).unwrap_or(0);
            frames.drain(..sent);
            if !frames.is_empty() {
                return;
            }
        }
    }
}

impl Gateway {
    pub(crate) fn new(router: Router, hold: Option<SharedHold>) -> Self {
        let waiting = Arc::<Waiting>::default();
        let woken = waiting.clone();
        let on_release: Wake = Arc::new(move || woken.lock().drain(..).for_each(|(_, waker)| waker.wake()));
        hold.iter().for_each(|hold| hold.0.watch(Arc::downgrade(&on_release)));
        let state = Mutex::new(State { router, wire: None });
        Self(Arc::new(Shared { state, hold, created: Instant::now(), waiting, _on_release: on_release }))
    }

    fn released(&self) -> u64 {
        self.0.hold.as_ref().map_or(0, |hold| hold.0.released())
    }

    /// Changes the state, sends frames, and wakes the tunnels that are due. `then` sees the result.
    fn change<T, U>(
        &self,
        change: impl FnOnce(&mut State, &mut Moment<'_>) -> T,
        then: impl FnOnce(&mut State, u64, T) -> U,
    ) -> U {
        let mut state = self.0.state.lock();
        // One ticket covers the whole change, because a checkpoint must wait for the lock.
        let mut taken = None;
        let mut ticket =
            || *taken.get_or_insert_with(|| self.0.hold.as_ref().map_or(0, |hold| hold.0.ticket()));
        let now_ms = self.0.created.elapsed().as_millis() as u64;
        let mut moment = Moment { now_ms, ticket: &mut ticket };
        let result = change(&mut state, &mut moment);
        state.flush(&mut moment);
        let released = self.released();
        self.0.waiting.lock().retain(|(tunnel, waker)| {
            let is_due = state.router.is_due(*tunnel, released);
            if is_due {
                waker.wake_by_ref();
            }
            !is_due
        });
        then(&mut state, now_ms, result)
    }

    /// Changes the router from any thread but the one that reads the frames.
    pub(crate) fn with<T>(&self, change: impl FnOnce(&mut Router, &mut Moment<'_>) -> T) -> T {
        let wake_early = |state: &mut State, _, result| {
            let due_ms = state.router.due_ms().unwrap_or(u64::MAX);
            if let Some(wire) = state.wire.as_mut().filter(|wire| wire.is_blocked || due_ms < wire.wakes_ms)
                && std::mem::take(&mut wire.wakes_ms) > 0
            {
                (wire.wake)();
            }
            result
        };
        self.change(|state, moment| change(&mut state.router, moment), wake_early)
    }

    /// Changes the router from the thread that reads the frames. Returns how long that may sleep, and whether it must
    /// wake when the guest's socket has room. It dozes after `is_active`, so that new timers need not wake it.
    pub(crate) fn step(
        &self,
        is_active: bool,
        change: impl FnOnce(&mut Router, &mut Moment<'_>),
    ) -> (Option<Duration>, bool) {
        let plan = |state: &mut State, now_ms: u64, ()| {
            let due_ms =
                state.router.due_ms().into_iter().chain(is_active.then_some(now_ms + GATEWAY_DOZE_MS)).min();
            let Some(wire) = &mut state.wire else { return (None, false) };
            // While it waits for the socket, that wakes it soon enough.
            wire.wakes_ms = if wire.is_blocked { 0 } else { due_ms.unwrap_or(u64::MAX) };
            (due_ms.map(|due_ms| Duration::from_millis(due_ms.saturating_sub(now_ms))), wire.is_blocked)
        };
        self.change(|state, moment| change(&mut state.router, moment), plan)
    }

    /// Connects it to a guest, which must have its state by now.
    pub(crate) fn plug(&self, to_guest: Arc<UnixStream>, wake: Wake, uplink: Uplink) {
        let mut state = self.0.state.lock();
        state.router.plug(uplink);
        state.wire = Some(Wire { to_guest, wake: wake.clone(), wakes_ms: 0, is_blocked: false });
        wake();
    }

    /// The guest is gone, and its connections with it.
    pub(crate) fn power_off(&self) {
        let unplug = |state: &mut State, moment: &mut Moment<'_>| {
            state.wire = None;
            state.router.thaw();
            state.router.power_off(moment);
        };
        self.change(unplug, |_, _, ()| ());
    }

    /// Gives access to the router for a change that causes no frame and no message.
    pub(crate) fn quietly<T>(&self, change: impl FnOnce(&mut Router) -> T) -> T {
        change(&mut self.0.state.lock().router)
    }

    /// Applies new settings.
    pub fn configure(&self, settings: Settings) {
        self.with(|router, _| router.configure(settings));
    }

    /// Whether the last bytes of some connection went to the guest.
    #[must_use]
    pub fn has_unanswered(&self) -> bool {
        self.quietly(|router| router.has_unanswered())
    }

    /// The output that no entry node has confirmed.
    #[must_use]
    pub fn output_bytes(&self) -> usize {
        self.quietly(|router| router.output_bytes())
    }

    /// Begins a tunnel from an entry node. See [`Router::attach`].
    #[must_use]
    pub fn attach(&self, node: [u8; 32], id: u64) -> Option<GatewayTunnel> {
        let tunnel = self.with(|router, moment| router.attach(node, id, moment))?;
        Some(GatewayTunnel { gateway: self.clone(), tunnel })
    }
}

/// A gateway's end of one tunnel. Dropping it detaches the entry node.
#[derive(Debug)]
pub struct GatewayTunnel {
    gateway: Gateway,
    tunnel: Tunnel,
}

/// Limits the ports to which a tunnel's further connections and datagrams may go.
pub fn restrict_tunnel(tunnel: &GatewayTunnel, ports: GuestPorts) {
    tunnel.gateway.quietly(|router| router.limit_ports(tunnel.tunnel, ports));
}

impl GatewayTunnel {
    /// Handles bytes from the entry node.
    ///
    /// # Errors
    /// If the tunnel cannot continue.
    pub fn receive(&self, bytes: &[u8]) -> Result<(), TunnelError> {
        self.gateway.with(|router, moment| router.receive(self.tunnel, bytes, moment))
    }

    /// Appends released messages for the entry node. See [`Router::take`].
    ///
    /// # Errors
    /// If the tunnel is detached.
    pub fn take(&self, out: &mut Vec<u8>, bytes: usize) -> Result<bool, TunnelError> {
        self.gateway.quietly(|router| router.take(self.tunnel, self.gateway.released(), out, bytes))
    }

    /// Ready when [`GatewayTunnel::take`] has something, or fails. Only one task may poll a tunnel.
    pub fn poll_due(&self, context: &Context<'_>) -> Poll<()> {
        self.poll(context, |router| router.is_due(self.tunnel, self.gateway.released()).then_some(()))
    }

    /// Ready once the tunnel is detached.
    pub fn poll_detached(&self, context: &Context<'_>) -> Poll<()> {
        self.poll(context, |router| (!router.is_attached(self.tunnel)).then_some(()))
    }

    /// Ready with the stamp of the final state when the guest stays paused, which detaches the tunnel.
    pub fn poll_frozen(&self, context: &Context<'_>) -> Poll<u64> {
        self.poll(context, Router::frozen)
    }

    fn poll<T>(&self, context: &Context<'_>, check: impl Fn(&Router) -> Option<T>) -> Poll<T> {
        let state = self.gateway.0.state.lock();
        // A release does not take the state's lock, so the waker must be in place before the check.
        let mut waiting = self.gateway.0.waiting.lock();
        waiting.retain(|(tunnel, _)| *tunnel != self.tunnel);
        waiting.push((self.tunnel, context.waker().clone()));
        drop(waiting);
        check(&state.router).map_or(Poll::Pending, Poll::Ready)
    }

    /// Passes no further input to the guest, and no further output to the entry node.
    pub fn detach(&self) {
        self.gateway.with(|router, moment| router.detach(self.tunnel, moment));
    }
}

impl Drop for GatewayTunnel {
    fn drop(&mut self) {
        self.detach();
    }
}
