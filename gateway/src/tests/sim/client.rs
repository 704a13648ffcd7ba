//! A client, and what it may see. After it had to wait, it acts again only when the entry node reports it.

use std::net::{IpAddr, Ipv6Addr};

use super::server::{Script, Served};
use super::{Outcome, ensure};
use crate::tests::random::{Random, stream};
use crate::{Ending, Entry, Received};

#[derive(Debug, Default)]
pub(super) struct Client {
    pub(super) node: usize,
    pub(super) number: u64,
    pub(super) port: u16,
    input_bytes: usize,
    written: usize,
    is_shut_down: bool,
    output: Vec<u8>,
    has_output_end: bool,
    failure: Option<Ending>,
    /// It has aborted, or its node has restarted.
    pub(super) has_left: bool,
    pub(super) is_closed: bool,
    pub(super) is_write_blocked: bool,
    pub(super) is_read_blocked: bool,
    /// It acts in one of so many steps, and does not read before this time.
    pace: usize,
    reads_ms: u64,
    /// What the faults during its life excuse.
    pub(super) may_be_lost: bool,
    pub(super) was_restored: bool,
    /// The most input that the guest of an abandoned branch was given.
    pub(super) given_elsewhere: usize,
    /// The input that the running guest had when it was restored.
    pub(super) given_before: usize,
}

impl Client {
    pub(super) fn open(
        entry: &mut Entry,
        node: usize,
        port: u16,
        script: Script,
        random: &mut Random,
    ) -> Self {
        let ips: [IpAddr; 3] = [[203, 0, 113, 9].into(), [127, 0, 0, 1].into(), Ipv6Addr::LOCALHOST.into()];
        let number = entry.open((random.pick(&ips), random.next() as u16).into(), port);
        let (input_bytes, pace) = (script.input_bytes, random.pick(&[1, 1, 4, 40]));
        Self { node, number, port, input_bytes, pace, ..Self::default() }
    }

    pub(super) fn step(&mut self, entry: &mut Entry, now_ms: u64, is_calm: bool, random: &mut Random) {
        if !is_calm && !random.one_in(self.pace) {
            return;
        }
        if !is_calm && random.one_in(300) {
            self.reads_ms = now_ms + random.below(3_000) as u64;
        }
        let bound = if is_calm { 100_000 } else { random.pick(&[10, 2_000, 100_000]) };
        if self.written < self.input_bytes && !self.is_write_blocked {
            let end = self.input_bytes.min(self.written + 1 + random.below(bound));
            match entry.write(self.number, &stream(self.port.into(), self.written..end)) {
                Ok(count) => (self.written, self.is_write_blocked) = (self.written + count, count == 0),
                Err(ending) => self.failure = Some(ending),
            }
        } else if self.written == self.input_bytes && !self.is_shut_down && (is_calm || random.one_in(20)) {
            entry.shut_down(self.number);
            self.is_shut_down = true;
        }
        if !self.is_read_blocked && !self.has_output_end && now_ms >= self.reads_ms {
            let mut buffer = vec![0; 1 + random.below(bound)];
            match entry.read(self.number, &mut buffer) {
                Received::Bytes(count) => self.output.extend(&buffer[..count]),
                Received::Pending => self.is_read_blocked = true,
                Received::End => self.has_output_end = true,
                Received::Failed(ending) => self.failure = Some(ending),
            }
        }
        // With all output and input passed, a close is orderly.
        let is_done = self.failure.is_some() || (self.has_output_end && self.is_shut_down);
        self.has_left = !is_done && !is_calm && random.one_in(1_500);
        if is_done || self.has_left {
            entry.close(self.number);
            self.is_closed = true;
        }
    }

    /// Whether this guest has produced all that the client has seen.
    pub(super) fn matches(&self, served: Option<&Served>) -> bool {
        let Some(served) = served else { return self.output.is_empty() && !self.has_output_end };
        served.output.starts_with(&self.output)
            && (!self.has_output_end || (served.has_output_end && served.output.len() == self.output.len()))
    }

    /// Checks how it has ended. `served` is of the last guest.
    pub(super) fn check(&self, script: Script, served: Option<&Served>, is_limited: bool) -> Outcome {
        let (port, may_be_reset) = (self.port, script.aborts_at.is_some());
        // A refusal that a broken tunnel has swallowed is not remembered.
        let is_turned_away = served.is_none() && (is_limited || !script.is_forwarded);
        let is_allowed = match self.failure {
            Some(Ending::Lost) => {
                return ensure(self.may_be_lost || is_turned_away, || format!("port {port} is lost"));
            }
            Some(Ending::Reset) => may_be_reset,
            Some(Ending::Refused) => !script.is_forwarded || !script.listens,
            Some(Ending::Full) => is_limited,
            Some(Ending::Finished) => false,
            None => {
                let is_excused = self.has_left || self.may_be_lost || may_be_reset;
                is_excused || served.is_some_and(|served| served.has_input_end)
            }
        };
        ensure(is_allowed, || format!("port {port} ends with {:?}: {script:?}", self.failure))
    }

    pub(super) const fn fate(&self) -> &'static str {
        match self.failure {
            None if self.has_left => "gone",
            None if self.was_restored => "complete after a restore",
            None => "complete",
            Some(Ending::Lost) => "lost",
            Some(Ending::Refused) => "refused",
            Some(Ending::Full) => "full",
            Some(_) => "reset",
        }
    }
}
