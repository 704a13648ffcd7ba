//! Observes a VM's traffic with its clients, and holds its output.

use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Instant;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::watch;

use super::held_output::HeldOutput;
use super::signals::Signals;

/// The gate of one VM, initially closed. It opens for a limited time, so a process that wakes from a freeze finds it
/// closed.
#[derive(Debug, Clone)]
pub(crate) struct OutputGate {
    open_until: watch::Sender<Option<Instant>>,
    has_passed: Arc<AtomicBool>,
    signals: Arc<Signals>,
}

impl PartialEq for OutputGate {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.has_passed, &other.has_passed)
    }
}

impl Eq for OutputGate {}

fn is_open(until: &Option<Instant>) -> bool {
    until.is_some_and(|until| Instant::now() < until)
}

impl OutputGate {
    pub(crate) fn new(signals: Arc<Signals>) -> Self {
        Self { open_until: watch::Sender::default(), has_passed: Arc::default(), signals }
    }

    /// Closes the gate, and returns whether any byte has passed since the last call.
    pub(crate) fn close(&self) -> bool {
        // Takes the write lock, and so waits for reads in progress. Nothing needs waking.
        self.open_until.send_if_modified(|until| {
            *until = None;
            false
        });
        self.has_passed.swap(false, Ordering::AcqRel)
    }

    pub(crate) fn open(&self, until: Instant) {
        self.open_until.send_replace(Some(until));
    }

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
            if is_open(&until) && is_held {
                return this.held.poll_take(context, buffer);
            }
            if is_open(&until) {
                let before = buffer.filled().len();
                let read = Pin::new(&mut this.guest).poll_read(context, buffer);
                this.gate.has_passed.fetch_or(buffer.filled().len() > before, Ordering::AcqRel);
                if read.is_ready() {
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
        this.gate.signals.note_traffic(&mut this.is_unanswered, true);
        Poll::Ready(written)
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().guest).poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().guest).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::time::timeout;

    use super::*;

    #[tokio::test]
    async fn output_passes_and_counts_only_while_the_gate_is_open() {
        let (gate, (ours, mut guest)) = (OutputGate::new(Arc::default()), tokio::io::duplex(64));
        let (mut gated, moment) = (gate.wrap(ours), Duration::from_millis(20));
        gated.write_u8(1).await.unwrap();
        assert_eq!(guest.read_u8().await.unwrap(), 1, "input is not held");
        guest.write_u8(2).await.unwrap();
        assert!(timeout(moment, gated.read_u8()).await.is_err());
        gate.open(Instant::now());
        assert!(timeout(moment, gated.read_u8()).await.is_err(), "the opening has expired");
        assert!(!gate.close());
        let open = async { gate.open(Instant::now() + Duration::from_secs(600)) };
        assert_eq!(tokio::join!(gated.read_u8(), open).0.unwrap(), 2);
        assert!(gate.close());
        assert!(!gate.close());
    }

    #[tokio::test]
    async fn bytes_in_either_direction_are_activity_and_an_open_connection_is_not() {
        let (signals, (ours, mut guest)) = (Arc::<Signals>::default(), tokio::io::duplex(64));
        let gate = OutputGate::new(signals.clone());
        gate.open(Instant::now() + Duration::from_secs(600));
        let observe = || Some(signals.take(None)).map(|seen| (seen.is_active, seen.has_unanswered)).unwrap();
        let mut gated = gate.wrap(ours);
        assert!(timeout(Duration::ZERO, gated.read_u8()).await.is_err());
        assert_eq!(observe(), (false, false));
        gated.write_u8(1).await.unwrap();
        gated.write_u8(2).await.unwrap();
        assert_eq!([observe(), observe()], [(true, true), (false, true)]);
        guest.write_u8(3).await.unwrap();
        gated.read_u8().await.unwrap();
        assert_eq!([observe(), observe()], [(true, false), (false, false)]);
        gated.write_u8(4).await.unwrap();
        drop(gated);
        assert_eq!(observe(), (true, false));
    }
}
