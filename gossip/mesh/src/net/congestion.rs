//! The congestion controller: CUBIC, which on the bulk lane is further limited by a [`DelayWindow`].

use std::any::Any;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Instant;

use quinn::Connection;
use quinn::congestion::{Controller, ControllerFactory, CubicConfig};
use quinn_proto::RttEstimator;
use sustain_base::DelayWindow;

use crate::limits::{URGENT_BYTES_MAX, URGENT_WINDOW_BYTES};
use crate::util::wall_ms;

/// The setting of one connection. The called node learns the lane only after the controller was built.
#[derive(Debug, Default)]
pub struct Congestion {
    is_yielding: AtomicBool,
    /// The bytes of urgent responses that the peer has yet to acknowledge.
    urgent_bytes: AtomicU64,
}

impl Congestion {
    /// Makes the connection keep queues short, and yield to other traffic.
    pub fn yield_to_others(&self) {
        self.is_yielding.store(true, Ordering::Relaxed);
    }

    fn change_urgent_bytes(&self, change: impl Fn(u64) -> u64) {
        let bounded = |bytes| Some(change(bytes).min(URGENT_BYTES_MAX));
        // An update fails only if its closure returns none.
        let _ = self.urgent_bytes.try_update(Ordering::Relaxed, Ordering::Relaxed, bounded);
    }
}

/// Keeps other traffic from displacing the next bytes of a connection, unless they are many.
pub fn expedite(connection: &Connection, bytes: u64) {
    if bytes > URGENT_BYTES_MAX {
        return;
    }
    if let Ok(controller) = connection.congestion_state().into_any().downcast::<Limited>() {
        controller.setting.change_urgent_bytes(|urgent| urgent + bytes);
    }
}

impl ControllerFactory for Congestion {
    fn build(self: Arc<Self>, now: Instant, current_mtu: u16) -> Box<dyn Controller> {
        let (cubic, start_us) = (Arc::new(CubicConfig::default()).build(now, current_mtu), wall_ms() * 1_000);
        Box::new(Limited { setting: self, cubic, window: DelayWindow::new(start_us), start: now, start_us })
    }
}

struct Limited {
    setting: Arc<Congestion>,
    cubic: Box<dyn Controller>,
    window: DelayWindow,
    start: Instant,
    /// The wall clock at `start`.
    start_us: u64,
}

impl Limited {
    fn wall_us(&self, at: Instant) -> u64 {
        self.start_us + u64::try_from(at.saturating_duration_since(self.start).as_micros()).unwrap_or(0)
    }

    fn limit(&self) -> u64 {
        if !self.setting.is_yielding.load(Ordering::Relaxed) {
            return u64::MAX;
        }
        let urgent_bytes = self.setting.urgent_bytes.load(Ordering::Relaxed);
        self.window.bytes() + urgent_bytes.min(URGENT_WINDOW_BYTES)
    }
}

impl Controller for Limited {
    fn on_sent(&mut self, now: Instant, bytes: u64, last_packet_number: u64) {
        self.window.sent(self.wall_us(now));
        self.cubic.on_sent(now, bytes, last_packet_number);
    }

    fn on_ack(&mut self, now: Instant, sent: Instant, bytes: u64, app_limited: bool, rtt: &RttEstimator) {
        // A packet from before a change of path says nothing about the new one.
        if sent >= self.start {
            self.window.acknowledged(self.wall_us(now), self.wall_us(sent), bytes);
        }
        self.setting.change_urgent_bytes(|urgent| urgent.saturating_sub(bytes));
        // CUBIC must not grow far beyond what is sent, or a loss would have no effect.
        let is_limited = app_limited || self.cubic.window() / 2 > self.limit();
        self.cubic.on_ack(now, sent, bytes, is_limited, rtt);
    }

    fn on_end_acks(&mut self, now: Instant, in_flight: u64, app_limited: bool, largest: Option<u64>) {
        self.window.adapt(self.wall_us(now));
        self.cubic.on_end_acks(now, in_flight, app_limited, largest);
    }

    fn on_congestion_event(&mut self, now: Instant, sent: Instant, is_persistent: bool, lost_bytes: u64) {
        self.cubic.on_congestion_event(now, sent, is_persistent, lost_bytes);
    }

    fn on_mtu_update(&mut self, new_mtu: u16) {
        self.cubic.on_mtu_update(new_mtu);
    }

    fn window(&self) -> u64 {
        self.cubic.window().min(self.limit())
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        let (setting, cubic, window) = (self.setting.clone(), self.cubic.clone_box(), self.window.clone());
        Box::new(Self { setting, cubic, window, ..*self })
    }

    fn initial_window(&self) -> u64 {
        self.cubic.initial_window()
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}
