//! One NBD connection: negotiation, then a reader thread and two pools of workers.
//!
//! Changes may wait for the node's throttle. They have workers and memory of their own, so that reads and flushes pass
//! them. The reader performs a small write itself if that is already admitted.

use std::cell::Cell;
use std::io::{self, BufReader, Read, Write};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::budget::{Allowance, Budget, Permit};
use super::execute;
use super::handshake::{self, CLIENT_FLAGS_BYTES, Handshake, Next, OPTION_HEAD_BYTES, Session, Violation};
use super::queue::Queue;
use super::request::{Action, REQUEST_BYTES, Request};
use super::slots::{InFlight, Slot};
use super::timeouts::{TimedReader, Timeouts, write_all};
use super::wire::Errno;
use crate::disk::storage::volume::Volume;
use crate::limits::{NBD_CLIENT_TIMEOUT, NBD_OPTION_BYTES_MAX, NBD_READ_BUFFER_BYTES, NBD_WORKERS};

/// A request with its data.
pub(crate) struct Job {
    pub(crate) request: Request,
    pub(crate) action: Result<Action, Errno>,
    pub(crate) data: Vec<u8>,
    _memory: Permit,
    _in_flight: InFlight,
}

/// Serializes the replies on a connection.
pub(crate) struct Replies {
    stream: Mutex<UnixStream>,
    timeout: Duration,
}

impl Replies {
    /// Sends the pieces without interleaving another reply.
    pub(crate) fn send(&self, pieces: &[&[u8]]) -> io::Result<()> {
        let stream = self.stream.lock();
        let began = Instant::now();
        let sent = pieces.iter().try_for_each(|piece| write_all(&stream, piece, began, self.timeout));
        if sent.is_err() {
            // After a partial reply the stream cannot be parsed any more.
            let _ = stream.shutdown(Shutdown::Both);
        }
        sent
    }
}

/// Serves a client until it disconnects.
///
/// # Errors
/// If the client violates the protocol or the connection fails.
pub(crate) fn run(
    stream: UnixStream,
    volume: &Arc<Volume>,
    budget: &Arc<Budget>,
    slot: &Arc<Slot>,
    timeouts: Timeouts,
) -> io::Result<()> {
    stream.set_write_timeout(Some(timeouts.reply))?;
    stream.set_read_timeout(Some(NBD_CLIENT_TIMEOUT))?;
    let Some(session) = negotiate(&stream, volume)? else { return Ok(()) };
    let replies = Replies { stream: Mutex::new(stream.try_clone()?), timeout: timeouts.reply };
    let client = Client {
        stream: &stream,
        session,
        volume,
        slot,
        replies,
        changes: Lane::new(budget),
        others: Lane::new(budget),
    };
    // The workers exit after answering all queued requests. The connection is closed only then.
    let result = std::thread::scope(|scope| {
        let spawn = |lane| {
            let client = &client;
            std::thread::Builder::new()
                .name("disk-worker".into())
                .spawn_scoped(scope, move || work(client, lane))
        };
        let lanes = [&client.changes, &client.others];
        let spawned = lanes.iter().cycle().take(2 * NBD_WORKERS).try_for_each(|lane| spawn(*lane).map(drop));
        let result = spawned.and_then(|()| read_requests(&client, timeouts.payload));
        lanes.iter().for_each(|lane| lane.jobs.close());
        result
    });
    let _ = stream.shutdown(Shutdown::Both);
    result
}

fn negotiate(mut stream: &UnixStream, volume: &Volume) -> io::Result<Option<Session>> {
    stream.write_all(&handshake::greeting())?;
    let mut flags = [0; CLIENT_FLAGS_BYTES];
    stream.read_exact(&mut flags)?;
    let mut handshake = Handshake::new(volume.bytes(), flags).map_err(violation)?;
    handshake.request_bytes_max = volume.hold.request_bytes_max()?;
    volume.read_hold.expect_parts_of(handshake.request_bytes_max);
    loop {
        let mut head = [0; OPTION_HEAD_BYTES];
        stream.read_exact(&mut head)?;
        let (number, bytes) = handshake::parse_option_head(&head).map_err(violation)?;
        let mut data = vec![0; bytes.min(NBD_OPTION_BYTES_MAX) as usize];
        if bytes > NBD_OPTION_BYTES_MAX {
            // Skip a moderately oversized option, but disconnect on an absurd one.
            if bytes > NBD_OPTION_BYTES_MAX * 16 {
                return Err(violation(Violation("an option is too long")));
            }
            io::copy(&mut stream.take(u64::from(bytes)), &mut io::sink())?;
            stream.write_all(&handshake::too_big(number))?;
            continue;
        }
        stream.read_exact(&mut data)?;
        let (reply, next) = handshake.option(number, &data).map_err(violation)?;
        stream.write_all(&reply)?;
        match next {
            Next::Option => {}
            Next::Requests(session) => return Ok(Some(session)),
            Next::Close => return Ok(None),
        }
    }
}

fn violation(violation: Violation) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, violation)
}

/// The queue and the memory of one kind of requests.
struct Lane {
    jobs: Queue<Job>,
    memory: Allowance,
}

impl Lane {
    fn new(budget: &Arc<Budget>) -> Self {
        Self { jobs: Queue::new(), memory: Allowance::new(budget) }
    }
}

/// What the reader and the workers of a connection share.
struct Client<'a> {
    stream: &'a UnixStream,
    session: Session,
    volume: &'a Volume,
    slot: &'a Arc<Slot>,
    replies: Replies,
    changes: Lane,
    others: Lane,
}

fn read_requests(from: &Client<'_>, timeout: Duration) -> io::Result<()> {
    let begun = Cell::new(None);
    let timed_reader = TimedReader::new(from.stream, timeout, &begun)?;
    let mut reader = BufReader::with_capacity(NBD_READ_BUFFER_BYTES, timed_reader);
    loop {
        let mut head = [0; REQUEST_BYTES];
        // There is no timeout between requests.
        if reader.read(&mut head[..1])? == 0 {
            return Ok(());
        }
        let in_flight = from.slot.begin();
        begun.set(Some(Instant::now()));
        reader.read_exact(&mut head[1..])?;
        let request = Request::parse(&head).map_err(violation)?;
        let action = request.action(from.session, from.volume.bytes());
        if action == Ok(Action::Disconnect) {
            return Ok(());
        }
        let is_change =
            matches!(action, Ok(Action::Write { .. } | Action::Zero { .. } | Action::Trim { .. }));
        let lane = if is_change { &from.changes } else { &from.others };
        let permit = lane.memory.acquire(request.memory_bytes());
        // Time spent waiting for memory does not count against the client.
        begun.set(Some(Instant::now()));
        let mut data = vec![0; request.payload_bytes() as usize];
        reader.read_exact(&mut data)?;
        begun.set(None);
        let job = Job { request, action, data, _memory: permit, _in_flight: in_flight };
        if let Some(answered) = execute::try_run(&job, &from.replies, from.volume, from.session) {
            answered?;
        } else if !lane.jobs.push(job) {
            return Err(io::ErrorKind::BrokenPipe.into());
        }
    }
}

fn work(client: &Client<'_>, lane: &Lane) {
    let mut is_gone = false;
    while let Some(job) = lane.jobs.pop() {
        // Once a reply has failed, the client is gone. Its jobs are dropped, because the reader may need their memory.
        if !is_gone && execute::run(&job, &client.replies, client.volume, client.session).is_err() {
            is_gone = true;
            lane.jobs.close();
        }
    }
}

#[cfg(test)]
mod tests;
