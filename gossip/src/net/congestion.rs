//! The congestion controller: CUBIC, which on the bulk lane is further limited by a [`DelayWindow`].

use std::any::Any;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use quinn::congestion::{Controller, ControllerFactory, CubicConfig};
use quinn_proto::RttEstimator;

use super::delay_window::DelayWindow;
use crate::util::wall_ms;

/// The setting of one connection. The called node learns the lane only after the controller was built.
#[derive(Debug, Default)]
pub(crate) struct Congestion {
    is_yielding: AtomicBool,
}

impl Congestion {
    /// Makes the connection keep queues short, and yield to other traffic.
    pub(crate) fn yield_to_others(&self) {
        self.is_yielding.store(true, Ordering::Relaxed);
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
        if self.setting.is_yielding.load(Ordering::Relaxed) { self.window.bytes() } else { u64::MAX }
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
