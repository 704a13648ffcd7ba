//! Progress reporting: a bar on a terminal, and nothing in a pipe or for short operations.

use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use parking_lot::Mutex;
use serde_json::json;
use sustain_proto::human::escaped;
use sustain_store::Progress;

use crate::interrupt::Interrupt;
use crate::output::Output;

/// A progress bar on standard error. Ctrl-C cancels the operation that it shows.
pub(crate) struct Bar {
    bar: ProgressBar,
    interrupt: Interrupt,
    events: Option<Events>,
}

/// Prints progress as JSON, one object per line.
struct Events {
    output: Output,
    phase: &'static str,
    /// When the last line was printed.
    since: Mutex<Instant>,
}

impl Events {
    fn emit(&self, phase: &str, bytes: u64, bytes_total: u64) {
        let mut since = self.since.lock();
        if since.elapsed() >= EVENT_INTERVAL {
            *since = Instant::now();
            let event =
                json!({ "event": "progress", "doing": phase, "bytes": bytes, "bytes_total": bytes_total });
            // A closed pipe is detected when the result is printed.
            let _ = self.output.line(&event.to_string());
        }
    }
}

/// Minimum interval between progress events.
const EVENT_INTERVAL: Duration = Duration::from_millis(250);

impl Bar {
    /// Creates a bar labelled `phase`.
    pub(crate) fn new(phase: &'static str, json: bool) -> Self {
        Self::with_interrupt(phase, json, Interrupt::watch())
    }

    /// Creates a bar for a command that already watches for Ctrl-C.
    pub(crate) fn with_interrupt(phase: &'static str, json: bool, interrupt: Interrupt) -> Self {
        let target = if json { ProgressDrawTarget::hidden() } else { ProgressDrawTarget::stderr_with_hz(8) };
        let bar = ProgressBar::with_draw_target(Some(0), target).with_message(phase);
        let style = "{msg} {bar:30} {bytes}/{total_bytes}  {bytes_per_sec}  {eta} left";
        if let Ok(style) = ProgressStyle::with_template(style) {
            bar.set_style(style);
        }
        Self { bar, interrupt, events: None }
    }

    /// Creates a counter of bytes, for work whose size is not known in advance.
    pub(crate) fn without_total(phase: &'static str, json: bool) -> Self {
        let counter = Self::new(phase, json);
        if let Ok(style) = ProgressStyle::with_template("{msg} {bytes}  {bytes_per_sec}") {
            counter.bar.set_style(style);
        }
        counter
    }

    /// Reports progress as JSON events instead of drawing a bar.
    pub(crate) fn with_events(phase: &'static str, output: &Output) -> Self {
        let events = Events { output: *output, phase, since: Mutex::new(Instant::now()) };
        Self { events: Some(events), ..Self::new(phase, true) }
    }

    /// Shows the progress of a phase.
    pub(crate) fn show(&self, phase: &str, bytes: u64, bytes_total: u64) {
        if bytes_total > 0 && !self.bar.is_hidden() {
            self.bar.set_message(escaped(phase).into_owned());
            self.bar.set_length(bytes_total);
            self.bar.set_position(bytes);
        }
        if let Some(events) = &self.events {
            events.emit(phase, bytes, bytes_total);
        }
    }

    /// Removes the bar.
    pub(crate) fn finish(&self) {
        self.bar.finish_and_clear();
    }
}

impl Progress for Bar {
    fn total(&self, bytes: u64) {
        self.bar.set_length(bytes);
        // Start drawing only now: without a length, the bar would look complete.
        self.bar.enable_steady_tick(Duration::from_millis(250));
    }

    fn advance(&self, bytes: u64) {
        self.bar.inc(bytes);
        if let Some(events) = &self.events {
            events.emit(events.phase, self.bar.position(), self.bar.length().unwrap_or(0));
        }
    }

    fn cancelled(&self) -> bool {
        self.interrupt.is_set()
    }
}
