//! Who may serve a service that has a log, as members come, go and fall behind. The nodes run the fake VM.

mod asynchronous;
mod degraded;
mod members;
mod operations;
mod witness;

use crate::counter::Counter;
use crate::fake_vm::{self, FILL_BYTES};
use crate::layouts::{started, with_witness};

/// More than a witness keeps for a PC that is down.
const BULK_BYTES: usize = 24 << 20;

fn on_pcs(count: u8, options: &[&str]) -> Counter {
    Counter::on_fake_vm(started(fake_vm::planned(count)), options)
}

fn on_two_pcs_and_a_witness(options: &[&str]) -> Counter {
    Counter::on_fake_vm(with_witness(started(fake_vm::planned(2))), options)
}

impl Counter {
    /// Sends a line to the fake guest until it is answered.
    fn tell(&self, request: &str) -> String {
        self.until(request, || fake_vm::ask(self.entry(self.live()[0]), request).ok())
    }

    /// Makes the fake guest sync a number to its disk.
    fn write_to_disk(&self, number: usize) {
        assert_eq!(self.tell(&format!("add {number} 0")), "ok");
    }

    fn write_bulk_data(&self) {
        for _ in 0..BULK_BYTES.div_ceil(FILL_BYTES) {
            assert_eq!(self.tell("fill"), "ok");
        }
    }
}
