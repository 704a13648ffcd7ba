//! One NBD connection: negotiation, then a reader thread and a pool of workers.

use std::cell::Cell;
use std::io::{self, BufReader, Read, Write};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::budget::{Allowance, Budget, Permit};
use super::execute;
use super::handshake::{self, CLIENT_FLAGS_BYTES, Handshake, Next, OPTION_HEAD_BYTES, Session, Violation};
use super::request::{Action, REQUEST_BYTES, Request};
use super::slots::{InFlight, Slot};
use super::timeouts::{TimedReader, Timeouts, write_all};
use super::wire::Errno;
use crate::disk::storage::volume::Volume;
use crate::limits::{
    NBD_CLIENT_TIMEOUT, NBD_OPTION_BYTES_MAX, NBD_QUEUE_MAX, NBD_READ_BUFFER_BYTES, NBD_WORKERS,
};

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
    let replies = Arc::new(Replies { stream: Mutex::new(stream.try_clone()?), timeout: timeouts.reply });
    let (sender, receiver) = sync_channel(NBD_QUEUE_MAX);
    let receiver = Arc::new(Mutex::new(receiver));
    let mut workers = Vec::new();
    let mut result = Ok(());
    for _ in 0..NBD_WORKERS {
        let (receiver, replies, volume) = (Arc::clone(&receiver), Arc::clone(&replies), Arc::clone(volume));
        let thread = std::thread::Builder::new().name("disk-worker".into());
        match thread.spawn(move || work(&receiver, &replies, &volume, session)) {
            Ok(worker) => workers.push(worker),
            Err(error) => result = Err(error),
        }
    }
    if !workers.is_empty() {
        let reading = Reading { stream: &stream, session, disk_bytes: volume.bytes(), slot };
        result = read_requests(&reading, &Allowance::new(budget), timeouts.payload, &sender);
    }
    // The workers exit after answering all queued requests. Close the connection only then.
    drop(sender);
    for worker in workers {
        let _ = worker.join();
    }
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

/// The context for reading requests.
struct Reading<'a> {
    stream: &'a UnixStream,
    session: Session,
    disk_bytes: u64,
    slot: &'a Arc<Slot>,
}

fn read_requests(
    from: &Reading<'_>,
    memory: &Allowance,
    timeout: Duration,
    jobs: &SyncSender<Job>,
) -> io::Result<()> {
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
        let action = request.action(from.session, from.disk_bytes);
        if action == Ok(Action::Disconnect) {
            return Ok(());
        }
        let permit = memory.acquire(request.memory_bytes());
        // Time spent waiting for memory does not count against the client.
        begun.set(Some(Instant::now()));
        let mut data = vec![0; request.payload_bytes() as usize];
        reader.read_exact(&mut data)?;
        begun.set(None);
        if jobs.send(Job { request, action, data, _memory: permit, _in_flight: in_flight }).is_err() {
            // The workers exit early only if the client stops reading replies.
            return Err(io::ErrorKind::BrokenPipe.into());
        }
    }
}

fn work(receiver: &Mutex<Receiver<Job>>, replies: &Replies, volume: &Volume, session: Session) {
    loop {
        let job = receiver.lock().recv();
        let Ok(job) = job else { return };
        // The client is gone. The reader will fail too and end the connection.
        if execute::run(&job, replies, volume, session).is_err() {
            return;
        }
    }
}

#[cfg(test)]
mod tests;
