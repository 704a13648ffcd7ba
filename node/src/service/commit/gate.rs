//! Observes a VM's traffic with its clients, and holds its output.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use tokio::sync::watch;

use super::signals::Signals;

/// The gate of one VM, initially closed. It opens for a limited time, so a process that wakes from a freeze finds it
/// closed.
#[derive(Debug, Clone)]
pub(crate) struct OutputGate {
    pub(super) open_until: watch::Sender<Option<Instant>>,
    has_passed: Arc<AtomicBool>,
    /// Some of the bytes that have passed came from the guest.
    has_answered: Arc<AtomicBool>,
    pub(super) signals: Arc<Signals>,
}

impl PartialEq for OutputGate {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.has_passed, &other.has_passed)
    }
}

impl Eq for OutputGate {}

pub(super) fn is_open(until: &Option<Instant>) -> bool {
    until.is_some_and(|until| Instant::now() < until)
}

impl OutputGate {
    pub(crate) fn new(signals: Arc<Signals>) -> Self {
        Self {
            open_until: watch::Sender::default(),
            has_passed: Arc::default(),
            has_answered: Arc::default(),
            signals,
        }
    }

    /// Closes the gate, and returns whether any byte has passed since the last call.
    pub(crate) fn close(&self) -> bool {
        // Takes the write lock, and so waits for reads in progress. Nothing needs waking.
        self.open_until.send_if_modified(|until| {
            *until = None;
            false
        });
        // The frames of a guest on the LAN do not pass the gate.
        if self.signals.log.has_lan_traffic.swap(false, Ordering::SeqCst) {
            self.note_output(true);
            self.note_activity();
        }
        self.has_passed.swap(false, Ordering::AcqRel)
    }

    /// Returns whether the guest has sent data to a client since the last call.
    pub(crate) fn take_answer(&self) -> bool {
        self.has_answered.swap(false, Ordering::AcqRel)
    }

    /// Returns the same gate for bytes that count as traffic, but do not come from the guest.
    pub(crate) fn for_operator(&self) -> Self {
        Self { has_answered: Arc::default(), ..self.clone() }
    }

    pub(super) fn note_output(&self, has_data: bool) {
        self.has_passed.fetch_or(has_data, Ordering::AcqRel);
        self.has_answered.fetch_or(has_data, Ordering::AcqRel);
    }

    pub(crate) fn open(&self, until: Instant) {
        self.open_until.send_replace(Some(until));
    }

    /// Calls `take` once the gate is open. It returns whether it has taken any of the guest's data.
    pub(crate) async fn pass(&self, take: impl FnOnce() -> Option<bool>) -> Option<bool> {
        let mut changes = self.open_until.subscribe();
        // The gate cannot close while this is borrowed.
        let _open = changes.wait_for(is_open).await.ok()?;
        let has_data = take()?;
        self.note_output(has_data);
        self.note_activity();
        Some(has_data)
    }

    pub(crate) fn note_activity(&self) {
        self.signals.note_activity();
    }

    /// See [`Signals::note_operator`].
    pub(crate) fn note_operator(&self) {
        self.signals.note_operator();
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use sustain_log::{Leader, LogFile, Voter};
    use sustain_proto::wire::SnapshotSummary;
    use sustain_proto::{Held, NodeId, SnapshotId, Term};
    use sustain_store::disk::RealDisk;
    use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
    use tokio::time::timeout;

    use super::*;
    use crate::config::DurabilityMode;
    use crate::limits::HELD_CONNECTION_BYTES_MAX;
    use crate::service::commit::shared_log::{Epoch, Link};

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
        assert!(gate.close() && gate.take_answer());
        assert!(!gate.close());
        gate.open(Instant::now() + Duration::from_secs(600));
        gate.for_operator().wrap(&[0_u8][..]).read_u8().await.unwrap();
        assert!(gate.close() && !gate.take_answer(), "an operator's session is no sign of life");
    }

    /// An open gate of a synchronous service with one voter, whose log has begun.
    struct Logged(OutputGate, Epoch, Link, LogFile, tempfile::TempDir);

    impl Logged {
        fn new() -> Self {
            let (gate, node) = (OutputGate::new(Arc::default()), NodeId::from_bytes([1; 32]));
            let (log, term) = (gate.signals.log.clone(), Term { counter: 1, node, nonce: 0 });
            gate.open(Instant::now() + Duration::from_secs(600));
            log.set_durability(DurabilityMode::Sync);
            let epoch = log.lead(Some(Leader::new(0, term, vec![Voter { node, incarnation: 7 }], 0)));
            log.restart_at(epoch, log.begin(), Held { term, seq: 1 }, 0);
            let directory = tempfile::tempdir().unwrap();
            let file = LogFile::open(Arc::new(RealDisk), &directory.path().join("log"), 0, 7).unwrap();
            Self(gate, epoch, log.link(node, ""), file, directory)
        }

        fn append(&self, ticket: u64) {
            self.0.signals.log.append(self.1, ticket, vec![1], None);
        }

        fn commit(&mut self) {
            let Self(gate, _, link, file, _directory) = self;
            while let Some(request) = gate.signals.log.request_for(*link) {
                let (id, term) = (SnapshotId::from_bytes([0; 32]), request.term());
                let held = SnapshotSummary { id, term, origin: None, seq: 1, durable: true, whole: true };
                gate.signals.log.replied(*link, Ok(file.handle(&request, &[held])));
            }
        }
    }

    async fn try_read(gated: &mut (impl AsyncRead + Unpin)) -> Option<Vec<u8>> {
        let mut buffer = vec![0; 8_192];
        let bytes = timeout(Duration::from_millis(5), gated.read(&mut buffer)).await.ok()?.unwrap();
        Some(buffer[..bytes].to_vec())
    }

    #[tokio::test]
    async fn output_and_its_end_wait_for_the_commit_of_a_checkpoint_that_began_later() {
        let (mut logged, (ours, mut guest)) = (Logged::new(), tokio::io::duplex(64));
        let (log, mut gated) = (logged.0.signals.log.clone(), logged.0.wrap(ours));
        let early = log.begin();
        assert!(!log.covers(1), "the snapshot is not committed");
        guest.write_u8(1).await.unwrap();
        assert_eq!(try_read(&mut gated).await, None);
        logged.append(early);
        logged.commit();
        assert_eq!(try_read(&mut gated).await, None, "that checkpoint may lack it");
        assert!(log.wants_checkpoint() && log.covers(1) && !log.covers(2));
        logged.append(log.begin());
        drop(guest);
        assert_eq!(try_read(&mut gated).await, None, "it is not committed");
        logged.commit();
        assert_eq!([try_read(&mut gated).await, try_read(&mut gated).await], [Some(vec![1]), None]);
        logged.append(log.begin());
        logged.commit();
        assert_eq!(try_read(&mut gated).await, Some(vec![]));
        assert!(!log.wants_checkpoint() && log.held_bytes.load(Ordering::SeqCst) == 0);
    }

    #[tokio::test]
    async fn a_client_that_is_still_sending_gets_the_answer_of_a_guest_that_has_closed() {
        let (mut logged, (ours, mut guest)) = (Logged::new(), tokio::io::duplex(64));
        let (mut gated, (mut entry, mut client)) = (logged.0.wrap(ours), tokio::io::duplex(64));
        guest.write_u8(1).await.unwrap();
        drop(guest);
        client.write_u8(2).await.unwrap();
        let mut proxy = tokio::task::JoinSet::new();
        proxy.spawn(async move { tokio::io::copy_bidirectional(&mut entry, &mut gated).await });
        assert_eq!(try_read(&mut client).await, None);
        logged.append(logged.0.signals.log.begin());
        logged.commit();
        assert_eq!(client.read_u8().await.unwrap(), 1);
        assert!(proxy.join_all().await[0].is_err());
    }

    #[tokio::test]
    async fn held_output_is_bounded_and_leaves_in_order_when_the_mode_ends() {
        let sent: Vec<u8> = (0..3 * HELD_CONNECTION_BYTES_MAX).map(|at| (at % 251) as u8).collect();
        let (logged, mut received) = (Logged::new(), Vec::new());
        let (log, mut gated) = (logged.0.signals.log.clone(), logged.0.wrap(&sent[..]));
        assert_eq!(try_read(&mut gated).await, None);
        let held = log.held_bytes.load(Ordering::SeqCst);
        assert!((HELD_CONNECTION_BYTES_MAX..HELD_CONNECTION_BYTES_MAX + 10_000).contains(&held), "{held}");
        log.set_durability(DurabilityMode::Async);
        gated.read_to_end(&mut received).await.unwrap();
        assert!(received == sent);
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
