//! A client connection that buffers its first bytes, so that they can be replayed to the next primary.
//!
//! A primary that fails before it answers may have processed the request. Its successor resumes from a snapshot, and
//! is given the request only if that snapshot was taken before the first byte was forwarded. Otherwise the connection
//! is closed, and the client must retry.
//!
//! A request is replayed once at most. It may be what has crashed the VM, and would then crash every successor, until
//! the snapshot that they resume from counts as bad.
//!
//! For a service that merges branches this is not enough: the lost primary may only be partitioned, and its work may
//! return. Such a service's requests are never sent to a second primary.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::watch;

use crate::limits::CLIENT_REPEAT_BYTES_MAX;
use crate::service::commit::{NewestSnapshot, Upstream};

/// A client that can be passed from one primary to the next until one answers.
#[derive(Debug)]
pub(crate) struct ReplayStream<S> {
    stream: S,
    newest: watch::Receiver<Option<NewestSnapshot>>,
    is_merged: bool,
    /// The bytes received from the client.
    request: Vec<u8>,
    /// How many of them the current upstream has been given.
    forwarded: usize,
    /// Whether `request` holds all bytes received, and nothing has been answered.
    replayable: bool,
    /// Whether an upstream before the current one has been given the request.
    is_replay: bool,
    current: Option<Upstream>,
    /// The current upstream's newest snapshot when it was given the first byte.
    since: Option<NewestSnapshot>,
}

impl<S> ReplayStream<S> {
    pub(crate) fn new(stream: S, newest: watch::Receiver<Option<NewestSnapshot>>, is_merged: bool) -> Self {
        Self {
            stream,
            newest,
            is_merged,
            request: Vec::new(),
            forwarded: 0,
            replayable: true,
            is_replay: false,
            current: None,
            since: None,
        }
    }

    /// Whether another upstream could take over from the current one.
    pub(super) fn is_replayable(&self) -> bool {
        self.replayable
    }

    /// Starts over with this upstream. Returns false if it may already have processed what the client sent to
    /// another, or if two others have left that unanswered.
    pub(crate) fn switch_to(&mut self, upstream: Upstream) -> bool {
        let may_replay = |since| !self.is_merged && !self.is_replay && resumes_before(&upstream, &since);
        let safe = self.replayable && self.since.is_none_or(may_replay);
        if safe {
            self.is_replay |= self.since.is_some();
            self.forwarded = 0;
            self.current = Some(upstream);
            self.since = None;
        }
        safe
    }

    /// The current upstream is about to be given the first byte.
    fn note_first(&mut self) {
        if self.since.is_none() {
            let seen = *self.newest.borrow();
            self.since = self.current.map(|current| newest_of(&current, seen));
        }
    }

    /// The request will not be replayed again.
    pub(crate) fn answered(&mut self) {
        self.replayable = false;
        if self.forwarded == self.request.len() {
            self.request = Vec::new();
            self.forwarded = 0;
        }
    }

    fn keep(&mut self, bytes: &[u8]) {
        if !self.replayable || bytes.is_empty() {
            return;
        }
        self.note_first();
        if self.request.len() + bytes.len() > CLIENT_REPEAT_BYTES_MAX {
            return self.answered();
        }
        self.request.extend_from_slice(bytes);
        self.forwarded = self.request.len();
    }
}

/// The newest snapshot that a primary has certainly taken: a lower bound.
fn newest_of(upstream: &Upstream, seen: Option<NewestSnapshot>) -> NewestSnapshot {
    let begun = upstream.origin.map_or(0, |origin| origin.seq);
    let seen = seen.filter(|seen| seen.term == upstream.term).map_or(0, |seen| seen.seq);
    NewestSnapshot { term: upstream.term, seq: begun.max(seen) }
}

/// Whether `next` resumes from a state that excludes all that another primary did after the snapshot `since`.
fn resumes_before(next: &Upstream, since: &NewestSnapshot) -> bool {
    next.origin.is_some_and(|origin| {
        // A state from an earlier term contains nothing of a later one, because counters rise along a lineage.
        origin.parent.counter < since.term.counter || (origin.parent == since.term && origin.seq <= since.seq)
    })
}

impl<S: AsyncRead + Unpin> AsyncRead for ReplayStream<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if this.forwarded < this.request.len() {
            this.note_first();
            let rest = &this.request[this.forwarded..];
            let bytes = rest.len().min(buffer.remaining());
            buffer.put_slice(&rest[..bytes]);
            this.forwarded += bytes;
            return Poll::Ready(Ok(()));
        }
        let before = buffer.filled().len();
        ready!(Pin::new(&mut this.stream).poll_read(context, buffer))?;
        this.keep(&buffer.filled()[before..]);
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for ReplayStream<S> {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &[u8]) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let written = ready!(Pin::new(&mut this.stream).poll_write(context, buffer))?;
        if written > 0 {
            this.answered();
        }
        Poll::Ready(Ok(written))
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        // Closing without data is also an answer.
        this.answered();
        Pin::new(&mut this.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use sustain_proto::{NodeId, Term, TermOrigin};
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    fn upstream(counter: u64, from: Option<(u64, u64)>) -> Upstream {
        let term = |counter| Term { counter, node: NodeId::from_bytes([1; 32]), nonce: counter };
        let origin = from.map(|(parent, seq)| TermOrigin { parent: term(parent), seq });
        Upstream { term: term(counter), origin }
    }

    /// A client whose request reached the first primary after its snapshot 7.
    async fn asked(is_merged: bool) -> ReplayStream<&'static [u8]> {
        let first = upstream(1, None);
        let (_sender, newest) = watch::channel(Some(NewestSnapshot { term: first.term, seq: 7 }));
        let mut client = ReplayStream::new(&b"question"[..], newest, is_merged);
        assert!(client.switch_to(first));
        let mut received = Vec::new();
        client.read_to_end(&mut received).await.unwrap();
        assert_eq!(received, b"question");
        client
    }

    #[tokio::test]
    async fn a_request_is_replayed_only_to_a_primary_that_cannot_have_processed_it() {
        for (next, safe) in [
            (upstream(2, Some((1, 6))), true),
            (upstream(2, Some((1, 7))), true),
            // Snapshot 8 may have been taken after the request.
            (upstream(2, Some((1, 8))), false),
            // The successor's origin is unknown.
            (upstream(2, None), false),
        ] {
            let mut client = asked(false).await;
            assert_eq!(client.switch_to(next), safe, "{next:?}");
            let mut received = Vec::new();
            client.read_to_end(&mut received).await.unwrap();
            assert_eq!(received, if safe { &b"question"[..] } else { b"" });
        }
    }

    /// A request was once replayed while the primary that had it was only partitioned. After the merge it had been
    /// processed twice.
    #[tokio::test]
    async fn a_request_is_never_replayed_if_branches_are_merged() {
        assert!(!asked(true).await.switch_to(upstream(2, Some((1, 6)))));
        let (_sender, newest) = watch::channel(None);
        let mut silent = ReplayStream::new(&b"question"[..], newest, true);
        assert!(
            silent.switch_to(upstream(1, None)) && silent.switch_to(upstream(2, None)),
            "it has sent nothing yet"
        );
    }

    /// Regression: a request that crashed the VM was replayed on every node, and the service fell back to an older
    /// snapshot.
    #[tokio::test]
    async fn a_request_reaches_two_primaries_at_most() {
        let mut client = asked(false).await;
        assert!(client.switch_to(upstream(2, Some((1, 7)))));
        assert!(client.switch_to(upstream(3, Some((2, 9)))), "the second primary received nothing");
        let mut received = Vec::new();
        client.read_to_end(&mut received).await.unwrap();
        assert_eq!(received, b"question");
        assert!(!client.switch_to(upstream(4, Some((1, 7)))));
    }

    #[tokio::test]
    async fn an_answered_or_oversized_request_is_not_replayed() {
        let (ours, mut theirs) = tokio::io::duplex(1 << 20);
        let (_sender, newest) = watch::channel(None);
        let mut client = ReplayStream::new(ours, newest.clone(), false);
        assert!(client.switch_to(upstream(1, None)));
        client.write_all(b"220 ready").await.unwrap();
        theirs.read_exact(&mut [0; 9]).await.unwrap();
        assert!(!client.is_replayable() && !client.switch_to(upstream(2, Some((1, 0)))));

        let much = vec![7; CLIENT_REPEAT_BYTES_MAX + 1];
        let mut client = ReplayStream::new(&much[..], newest, false);
        assert!(client.switch_to(upstream(1, None)));
        let mut received = Vec::new();
        client.read_to_end(&mut received).await.unwrap();
        assert!(received == much && !client.is_replayable());
        assert!(client.request.is_empty());
    }
}
