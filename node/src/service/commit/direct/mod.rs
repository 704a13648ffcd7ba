//! The output gate's hold on a connection that has its own stream to the guest. A gateway holds its output itself.

mod held_output;

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use self::held_output::HeldOutput;
use super::gate::{OutputGate, is_open};

impl OutputGate {
    /// Puts a connection to the guest behind the gate.
    pub(crate) fn wrap<S>(&self, guest: S) -> Gated<S> {
        let held = HeldOutput::new(self.signals.log.clone());
        Gated { guest, gate: self.clone(), held, opening: None, is_unanswered: false }
    }
}

/// A connection to the guest that can be read only while the gate is open. The output of a synchronous service also
/// waits for its commit.
pub(crate) struct Gated<S> {
    guest: S,
    gate: OutputGate,
    held: HeldOutput,
    opening: Option<Pin<Box<dyn Future<Output = ()> + Send>>>,
    /// The last bytes went to the guest.
    is_unanswered: bool,
}

impl<S> Gated<S> {
    /// A write fails because the guest has closed the connection, which is output. The error waits until the same task
    /// has read the guest's last bytes.
    fn after_output<T>(&self, result: io::Result<T>) -> Poll<io::Result<T>> {
        if result.is_err() && self.held.awaits_end() { Poll::Pending } else { Poll::Ready(result) }
    }
}

impl<S> Drop for Gated<S> {
    fn drop(&mut self) {
        if self.is_unanswered {
            self.gate.signals.note_traffic(&mut self.is_unanswered, false);
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Gated<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let is_held = this.held.is_needed();
        // Reading ahead lets one checkpoint cover all that the guest has sent.
        while is_held && this.held.has_room() && buffer.remaining() > 0 {
            let mut scratch = ReadBuf::new(buffer.initialize_unfilled());
            let Poll::Ready(read) = Pin::new(&mut this.guest).poll_read(context, &mut scratch) else { break };
            this.gate.signals.note_traffic(&mut this.is_unanswered, false);
            this.held.push(read.map(|()| scratch.filled()));
        }
        loop {
            if let Some(opening) = &mut this.opening {
                ready!(opening.as_mut().poll(context));
                this.opening = None;
            }
            let until = this.gate.open_until.borrow();
            if is_open(&until) {
                let before = buffer.filled().len();
                let read = if is_held {
                    this.held.poll_take(context, buffer)
                } else {
                    Pin::new(&mut this.guest).poll_read(context, buffer)
                };
                this.gate.note_output(buffer.filled().len() > before);
                if read.is_ready() && !is_held {
                    this.gate.signals.note_traffic(&mut this.is_unanswered, false);
                }
                return read;
            }
            let mut changes = this.gate.open_until.subscribe();
            this.opening = Some(Box::pin(async move { drop(changes.wait_for(is_open).await) }));
        }
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Gated<S> {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &[u8]) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let written = ready!(Pin::new(&mut this.guest).poll_write(context, buffer));
        this.gate.signals.note_traffic(&mut this.is_unanswered, written.is_ok());
        this.after_output(written)
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().guest).poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let ended = ready!(Pin::new(&mut this.guest).poll_shutdown(context));
        this.after_output(ended)
    }
}
