//! Executes one request and sends its reply.

use std::io;

use super::connection::{Job, Replies};
use super::handshake::Session;
use super::reply;
use super::request::Action;
use super::wire::Errno;
use crate::disk::storage::volume::{Extent, Volume};
use crate::disk::stream::client::POSTPONED;
use crate::limits::{NBD_EXTENTS_MAX, NBD_INLINE_BYTES_MAX, NBD_REPLY_BYTES_MAX};

/// Executes the request.
///
/// # Errors
/// If the reply cannot be sent.
pub(crate) fn run(job: &Job, replies: &Replies, volume: &Volume, session: Session) -> io::Result<()> {
    let (offset, bytes) = (job.request.offset, job.request.bytes);
    let range = offset..offset.saturating_add(u64::from(bytes));
    let flushed = |durable: bool| if durable { volume.flush() } else { Ok(()) };
    let result = match job.action {
        Err(error) => return refuse(job, replies, session, error),
        Ok(Action::Read { in_one_chunk }) => {
            volume.read_hold.admit(bytes);
            volume.reads.lock().add(range);
            return if session.structured && !in_one_chunk {
                read_in_chunks(job, replies, volume)
            } else {
                read_at_once(job, replies, volume, session)
            };
        }
        Ok(Action::BlockStatus { one }) => {
            let extents = match volume.extents(range, NBD_EXTENTS_MAX) {
                Ok(extents) => extents,
                Err(error) => return refuse(job, replies, session, log(&error, job)),
            };
            let count = if one { leading(&extents) } else { extents.len() };
            return replies.send(&[&reply::block_status(job.request.cookie, &extents[..count])]);
        }
        Ok(Action::Write { durable }) => volume.write(offset, &job.data).and_then(|()| flushed(durable)),
        Ok(Action::Zero { durable, allocate }) => {
            let zeroed = if allocate { write_zeros(volume, range) } else { volume.zero(range) };
            zeroed.and_then(|()| flushed(durable))
        }
        Ok(Action::Trim { durable }) => volume.trim(range).and_then(|()| flushed(durable)),
        Ok(Action::Flush) => volume.flush(),
        // There is no cache to fill.
        Ok(Action::Cache | Action::Disconnect) => Ok(()),
    };
    conclude(job, replies, session, result)
}

/// Executes a small write that need not wait. Returns `None` for any other request, and an error if the reply cannot
/// be sent.
pub(super) fn try_run(
    job: &Job,
    replies: &Replies,
    volume: &Volume,
    session: Session,
) -> Option<io::Result<()>> {
    if job.action != Ok(Action::Write { durable: false }) || job.data.len() > NBD_INLINE_BYTES_MAX {
        return None;
    }
    let result = volume.try_write(job.request.offset, &job.data)?;
    Some(conclude(job, replies, session, result))
}

/// Sends the reply to a request that returns no data.
fn conclude(job: &Job, replies: &Replies, session: Session, result: io::Result<()>) -> io::Result<()> {
    match result {
        Ok(()) if session.structured => replies.send(&[&reply::done(job.request.cookie)]),
        Ok(()) => replies.send(&[&reply::simple(job.request.cookie, None)]),
        // No other failure of a write has this number, by which the driver recognises QEMU's report.
        Err(error) if error.kind() == POSTPONED => refuse(job, replies, session, Errno::NoSpace),
        Err(error) => refuse(job, replies, session, log(&error, job)),
    }
}

fn refuse(job: &Job, replies: &Replies, session: Session, error: Errno) -> io::Result<()> {
    let cookie = job.request.cookie;
    let bytes =
        if session.structured { reply::error(cookie, error) } else { reply::simple(cookie, Some(error)) };
    replies.send(&[&bytes])
}

/// The number of leading extents of the same kind.
fn leading(extents: &[Extent]) -> usize {
    extents.iter().take_while(|extent| extent.is_hole == extents[0].is_hole).count()
}

fn write_zeros(volume: &Volume, range: std::ops::Range<u64>) -> io::Result<()> {
    let zeros = vec![0; NBD_REPLY_BYTES_MAX];
    let mut at = range.start;
    while at < range.end {
        let bytes = (range.end - at).min(zeros.len() as u64);
        volume.write(at, &zeros[..bytes as usize])?;
        at += bytes;
    }
    Ok(())
}

/// Sends data and holes as separate chunks, each as soon as it is read.
fn read_in_chunks(job: &Job, replies: &Replies, volume: &Volume) -> io::Result<()> {
    let cookie = job.request.cookie;
    let (mut at, end) = (job.request.offset, job.request.offset + u64::from(job.request.bytes));
    let mut buffer = Vec::new();
    while at < end {
        let extents = match volume.extents(at..end, NBD_EXTENTS_MAX) {
            Ok(extents) => extents,
            Err(error) => return replies.send(&[&reply::error(cookie, postpone(&error, job))]),
        };
        for extent in extents {
            let stop = at + extent.bytes;
            if extent.is_hole {
                // An extent is no longer than the request, so it fits.
                replies.send(&[&reply::hole(cookie, stop == end, at, extent.bytes as u32)])?;
                at = stop;
            }
            while at < stop {
                let bytes = (stop - at).min(NBD_REPLY_BYTES_MAX as u64) as usize;
                buffer.resize(bytes, 0);
                if let Err(error) = read(job, volume, at, &mut buffer) {
                    return replies.send(&[&reply::error(cookie, error)]);
                }
                let head = reply::data_head(cookie, at + bytes as u64 == end, at, bytes);
                replies.send(&[&head, &buffer])?;
                at += bytes as u64;
            }
        }
    }
    if job.request.bytes == 0 { replies.send(&[&reply::done(cookie)]) } else { Ok(()) }
}

fn read_at_once(job: &Job, replies: &Replies, volume: &Volume, session: Session) -> io::Result<()> {
    let mut buffer = vec![0; job.request.bytes as usize];
    if let Err(error) = read(job, volume, job.request.offset, &mut buffer) {
        return refuse(job, replies, session, error);
    }
    let cookie = job.request.cookie;
    let head = if session.structured {
        reply::data_head(cookie, true, job.request.offset, buffer.len())
    } else {
        reply::simple(cookie, None)
    };
    replies.send(&[&head, &buffer])
}

/// Fills the buffer. Only lost data is an I/O error, which QEMU passes to the guest.
fn read(job: &Job, volume: &Volume, offset: u64, buffer: &mut [u8]) -> Result<(), Errno> {
    match volume.read(offset, buffer).and_then(|()| volume.has_lost(offset, buffer)) {
        Ok(false) => Ok(()),
        Ok(true) => Err(Errno::Io),
        Err(error) => Err(postpone(&error, job)),
    }
}

/// Logs the failure of a read, and returns the only error for which QEMU pauses the guest and repeats the read.
fn postpone(error: &io::Error, job: &Job) -> Errno {
    log(error, job);
    Errno::NoSpace
}

/// Logs an error, and returns its NBD error number.
fn log(error: &io::Error, job: &Job) -> Errno {
    let (offset, bytes) = (job.request.offset, job.request.bytes);
    tracing::warn!(%error, offset, bytes, "NBD request failed");
    Errno::Io
}
