//! The guest's application. Each client has a port of its own, which determines what both sides do.

use smoltcp::socket::tcp::{RecvError, Socket, State};

use super::{Outcome, ensure};
use crate::tests::random::{Random, stream};

#[derive(Debug, Clone, Copy)]
pub(super) struct Script {
    pub(super) is_forwarded: bool,
    pub(super) listens: bool,
    pub(super) listens_on_ipv6: bool,
    pub(super) buffer_bytes: usize,
    pub(super) input_bytes: usize,
    /// The output at the start, for each byte of input, and after its end.
    greeting_bytes: usize,
    factor: usize,
    trailer_bytes: usize,
    /// Whether the output differs when it is produced again after a restore.
    is_random: bool,
    /// The server closes its side after its greeting.
    closes_early: bool,
    /// The server resets the connection once it has read this much.
    pub(super) aborts_at: Option<usize>,
    /// It acts in one of so many steps.
    pace: usize,
}

impl Script {
    pub(super) fn of(seed: u64, port: u16) -> Self {
        let random = &mut Random(seed << 16 | u64::from(port));
        let size = |random: &mut Random| {
            let bound = random.pick(&[1, 1, 100, 100, 3_000, 3_000, 40_000, 400_000]);
            random.below(bound)
        };
        let (input_bytes, closes_early) = (size(random), random.one_in(6));
        Self {
            is_forwarded: !random.one_in(40),
            listens: !random.one_in(30),
            listens_on_ipv6: !random.one_in(3),
            buffer_bytes: random.pick(&[3_000, 20_000, 65_000, 200_000]),
            input_bytes,
            greeting_bytes: size(random),
            factor: if closes_early { 0 } else { random.below(3) },
            trailer_bytes: if closes_early { 0 } else { size(random) },
            is_random: !random.one_in(3),
            closes_early,
            aborts_at: random.one_in(10).then(|| random.below(input_bytes + 1)),
            pace: random.pick(&[1, 1, 3, 20]),
        }
    }
}

/// What the guest has done on one port.
#[derive(Debug, Clone, Default)]
pub(super) struct Served {
    pub(super) read: usize,
    pub(super) has_input_end: bool,
    /// The input that its TCP has, read or not. The end counts as one byte.
    pub(super) given: usize,
    pub(super) output: Vec<u8>,
    pub(super) has_output_end: bool,
}

impl Served {
    /// Reads, checks and answers input. `noise` changes with each restore.
    pub(super) fn step(
        &mut self,
        socket: &mut Socket<'_>,
        port: u16,
        script: Script,
        noise: u64,
        random: &mut Random,
    ) -> Outcome {
        let has_fin =
            matches!(socket.state(), State::CloseWait | State::LastAck | State::Closing | State::TimeWait);
        self.given = self.given.max(self.read + socket.recv_queue() + usize::from(has_fin));
        if socket.state() != State::TimeWait && !random.one_in(script.pace) {
            return Ok(());
        }
        // Like most servers, it does not read while it cannot write.
        while script.closes_early || self.owed(script) == 0 {
            match socket.recv(|bytes| (bytes.len(), bytes.to_vec())) {
                Ok(bytes) if !bytes.is_empty() => {
                    let expected = stream(port.into(), self.read..self.read + bytes.len());
                    ensure(bytes == expected, || format!("port {port} has wrong input after {}", self.read))?;
                    self.read += bytes.len();
                }
                Err(RecvError::Finished) => {
                    ensure(self.read == script.input_bytes, || {
                        format!("the input of port {port} ends early")
                    })?;
                    self.has_input_end = true;
                    break;
                }
                _ => break,
            }
        }
        if script.aborts_at.is_some_and(|bytes| self.read >= bytes) && socket.is_open() {
            socket.abort();
        }
        if socket.may_send() {
            let count = self.owed(script).min(socket.send_capacity() - socket.send_queue());
            let key = u64::from(!port) ^ if script.is_random { noise } else { 0 };
            let bytes = stream(key, self.output.len()..self.output.len() + count);
            assert_eq!(socket.send_slice(&bytes), Ok(count));
            self.output.extend(bytes);
            if self.owed(script) == 0 && (self.has_input_end || script.closes_early) {
                socket.close();
                self.has_output_end = true;
            }
        }
        Ok(())
    }

    fn owed(&self, script: Script) -> usize {
        let trailer_bytes = if self.has_input_end { script.trailer_bytes } else { 0 };
        script.greeting_bytes + script.factor * self.read + trailer_bytes - self.output.len()
    }
}
