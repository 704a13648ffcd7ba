//! The program of the fake VM. It keeps a set of numbers, which it syncs to its disk or only caches.
//!
//! It also answers `GET /count` and `GET /peek` as the counter guest does, with a count that is only in memory.

use std::collections::BTreeSet;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use rand::rngs::StdRng;
use rand::{Rng, RngExt};
use sustain_store::RegionSource;
use sustain_vmdriver::{GuestAgent, GuestCommand, GuestError, GuestExit, SharedHold};

use super::stream::Stream;

pub(super) const PAGE_BYTES: usize = 4_096;

/// The disk has one byte for each number. The memory begins with a copy of it, plus the cached numbers.
pub(super) const DISK_BYTES: usize = 192 << 10;
pub(super) const MEMORY_BYTES: usize = 320 << 10;

/// The pages between that copy and the last page hold noise.
const NOISE_PAGES: Range<usize> = DISK_BYTES / PAGE_BYTES..MEMORY_BYTES / PAGE_BYTES - 1;

/// The memory that the request `fill` changes.
pub(crate) const FILL_BYTES: usize = (NOISE_PAGES.end - NOISE_PAGES.start) * PAGE_BYTES;

/// The last page begins with the count and the boot ID.
const COUNT_OFFSET: usize = NOISE_PAGES.end * PAGE_BYTES;
const BOOT_ID_OFFSET: usize = COUNT_OFFSET + 8;

/// The memory ends with a hash of the rest.
const HASH_OFFSET: usize = MEMORY_BYTES - blake3::OUT_LEN;

/// The greatest number that has a byte.
const NUMBER_MAX: usize = 16_383;

/// The number that is in the set while an update is incomplete. No client writes it.
const UPDATING: usize = 0;

/// The byte of a number that is only in memory.
const CACHED: u8 = 2;

/// The offset of a number's byte. Successive numbers are on different pages, so no write repairs a page that was lost.
pub(crate) const fn offset_of(number: usize) -> usize {
    let pages = DISK_BYTES / PAGE_BYTES;
    number * 17 % pages * PAGE_BYTES + number / pages
}

/// The contents of the memory or the disk.
#[derive(Clone)]
pub(super) struct Pages {
    pub(super) bytes: Vec<u8>,
    /// The pages that have been written since the last snapshot.
    pub(super) dirty: BTreeSet<usize>,
    /// Those that have been written since the last flush.
    unflushed: BTreeSet<usize>,
}

impl Pages {
    pub(super) fn new(bytes: Vec<u8>) -> Self {
        Self { bytes, dirty: BTreeSet::new(), unflushed: BTreeSet::new() }
    }

    pub(super) fn write(&mut self, offset: usize, data: &[u8]) {
        self.bytes[offset..][..data.len()].copy_from_slice(data);
        let pages = offset / PAGE_BYTES..(offset + data.len()).div_ceil(PAGE_BYTES);
        self.dirty.extend(pages.clone());
        self.unflushed.extend(pages);
    }
}

impl RegionSource for Pages {
    fn bytes(&self) -> u64 {
        self.bytes.len() as u64
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        buffer.copy_from_slice(&self.bytes[offset as usize..][..buffer.len()]);
        Ok(())
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Run {
    Running,
    Paused,
    Off,
    Crashed,
}

pub(super) struct State {
    pub(super) memory: Pages,
    pub(super) disk: Pages,
    pub(super) run: Run,
    /// Whether the guest leaves all requests unanswered. The cause is in its host, so no snapshot contains this.
    pub(super) is_hung: bool,
    /// Whether the memory did not match its hash when it was restored.
    pub(super) is_damaged: bool,
    /// What its agent refuses: `programs`, `everything`, or nothing.
    pub(super) blocked: String,
    pub(super) hold: Option<SharedHold>,
    pub(super) stream: Arc<Stream>,
    pub(super) random: StdRng,
}

impl State {
    /// Starts the program on the disk's contents.
    pub(super) fn boot(&mut self) {
        let mut memory = vec![0; MEMORY_BYTES];
        memory[..DISK_BYTES].copy_from_slice(&self.disk.bytes);
        self.random.fill_bytes(&mut memory[BOOT_ID_OFFSET..][..8]);
        self.memory.write(0, &memory);
        self.is_hung = false;
        self.write_hash();
    }

    fn hash(&self) -> [u8; blake3::OUT_LEN] {
        blake3::hash(&self.memory.bytes[..HASH_OFFSET]).into()
    }

    fn write_hash(&mut self) {
        self.memory.write(HASH_OFFSET, &self.hash());
    }

    /// Compares a restored memory with its hash.
    pub(super) fn verify(&mut self) {
        self.is_damaged = self.memory.bytes[HASH_OFFSET..] != self.hash();
    }

    /// Says what is wrong with the state, if anything is.
    fn damage(&self) -> Option<&'static str> {
        if self.is_damaged {
            return Some("the restored memory does not match its hash");
        }
        let mut synced = self.memory.bytes[..DISK_BYTES].to_vec();
        for offset in self.cached() {
            synced[offset] = 0;
        }
        let is_torn = synced != self.disk.bytes;
        is_torn.then_some("the memory and the disk are from different instants")
    }

    fn has(&self, number: usize) -> bool {
        self.memory.bytes[offset_of(number)] != 0
    }

    /// The offsets of the numbers that are only in memory.
    fn cached(&self) -> Vec<usize> {
        (0..=NUMBER_MAX).map(offset_of).filter(|offset| self.memory.bytes[*offset] == CACHED).collect()
    }

    fn flush(&mut self) {
        self.stream.deliver(&self.disk.bytes, &std::mem::take(&mut self.disk.unflushed), PAGE_BYTES);
        // A real stream gets a gap when its disk server is restarted.
        if self.random.random_ratio(1, 200) {
            *self.stream.0.lock() = None;
        }
        if let Some(hold) = &self.hold {
            hold.0.flush();
        }
    }

    /// Writes the cached numbers to the disk.
    pub(super) fn sync(&mut self) {
        for offset in self.cached() {
            self.memory.write(offset, &[1]);
            self.disk.write(offset, &[1]);
        }
        self.write_hash();
        self.flush();
    }

    fn set(&mut self, number: usize, is_present: bool) {
        self.memory.write(offset_of(number), &[is_present.into()]);
        self.disk.write(offset_of(number), &[is_present.into()]);
        let page = self.random.random_range(NOISE_PAGES);
        self.write_noise(page);
        self.write_hash();
        self.flush();
    }

    fn write_noise(&mut self, page: usize) {
        let mut noise = [0; PAGE_BYTES];
        self.random.fill_bytes(&mut noise);
        self.memory.write(page * PAGE_BYTES, &noise);
    }

    fn word(&self, offset: usize) -> u64 {
        u64::from_le_bytes(self.memory.bytes[offset..][..8].try_into().unwrap())
    }

    /// The response to a request for a path. A probe or a drill looks only at its status, which tells of damage.
    fn respond(&mut self, path: &str) -> String {
        if let Some(damage) = self.damage() {
            let body = format!("damaged: {damage}");
            return format!("HTTP/1.0 500 Damaged\r\nContent-Length: {}\r\n\r\n{body}", body.len());
        }
        if path == "/count" {
            self.memory.write(COUNT_OFFSET, &(self.word(COUNT_OFFSET) + 1).to_le_bytes());
            self.write_hash();
        }
        let body =
            format!(r#"{{"count":{},"boot_id":"{:x}"}}"#, self.word(COUNT_OFFSET), self.word(BOOT_ID_OFFSET));
        format!("HTTP/1.0 200 OK\r\nContent-Length: {}\r\n\r\n{body}", body.len())
    }

    /// `add N M` adds N, and says whether M is present. `cache` leaves odd numbers in memory. `list` returns
    /// all numbers. `fill` replaces all noise.
    fn answer(&mut self, request: &str) -> String {
        if let Some(damage) = self.damage() {
            return damage.to_owned();
        }
        if self.has(UPDATING) {
            return "half an update is served".to_owned();
        }
        match request.split_whitespace().collect::<Vec<_>>()[..] {
            [verb @ ("add" | "cache"), number, known] => {
                let number: usize = number.parse().unwrap();
                if verb == "cache" && number % 2 == 1 && !self.has(number) {
                    self.memory.write(offset_of(number), &[CACHED]);
                    self.write_hash();
                } else {
                    self.set(number, true);
                }
                let known: usize = known.parse().unwrap();
                if known == UPDATING || self.has(known) {
                    "ok".to_owned()
                } else {
                    format!("the state lacks {known}")
                }
            }
            ["list"] => {
                let present = (0..=NUMBER_MAX).filter(|number| self.has(*number));
                present.map(|number| format!("{number} ")).collect::<String>() + "ok"
            }
            ["fill"] => {
                NOISE_PAGES.for_each(|page| self.write_noise(page));
                self.write_hash();
                "ok".to_owned()
            }
            // The proxy repeats an unanswered request, so a file permits one crash.
            ["crash", permit] => {
                if std::fs::remove_file(permit).is_ok() {
                    self.run = Run::Crashed;
                }
                "ok".to_owned()
            }
            ["block", what] => {
                what.clone_into(&mut self.blocked);
                "ok".to_owned()
            }
            ["hang"] => {
                self.is_hung = true;
                "ok".to_owned()
            }
            _ => format!("the request is {request:?}"),
        }
    }
}

pub(super) struct Guest {
    pub(super) state: Mutex<State>,
    pub(super) resumed: Condvar,
}

impl Guest {
    /// Waits for the end of a pause, and does some work unless the guest has ended.
    fn execute<T>(&self, work: impl FnOnce(&mut State) -> T) -> Option<T> {
        let mut state = self.state.lock();
        self.resumed.wait_while(&mut state, |state| state.run == Run::Paused);
        (state.run == Run::Running).then(|| work(&mut state))
    }

    fn serve(&self, mut stream: &TcpStream) -> Option<()> {
        let mut request = String::new();
        let mut reader = BufReader::new(stream);
        reader.read_line(&mut request).ok().filter(|_| request.ends_with('\n'))?;
        if self.execute(|state| state.is_hung)? {
            return io::copy(&mut stream, &mut io::sink()).ok().map(drop);
        }
        if let Some(target) = request.strip_prefix("GET ") {
            let path = target.split(' ').next()?;
            // Closing a socket with unread headers would reset the connection.
            reader.lines().map_while(Result::ok).find(String::is_empty)?;
            return self.execute(|state| stream.write_all(state.respond(path).as_bytes()))?.ok();
        }
        self.execute(|state| stream.write_all(format!("{}\n", state.answer(&request)).as_bytes()))?.ok()
    }
}

/// An update to an odd revision fails halfway.
impl GuestAgent for Guest {
    fn run(
        &self,
        command: &GuestCommand,
        _: &mut dyn Read,
        _: &mut dyn Write,
    ) -> Result<GuestExit, GuestError> {
        let exit = |code| GuestExit {
            code,
            signal: None,
            stderr_tail: String::new(),
            input_bytes: 0,
            output_bytes: 0,
        };
        if !self.state.lock().blocked.is_empty() {
            return Err(GuestError::Unsupported);
        }
        if command.arguments == ["-c", "sync"] {
            self.execute(State::sync).ok_or(GuestError::Absent)?;
            return Ok(exit(Some(0)));
        }
        // The other scripts tune the write-back, which this guest does not have.
        if command.arguments[0] == "-c" {
            return Ok(exit(Some(0)));
        }
        let revision = u64::from_str_radix(&command.arguments[0], 16).map_err(|_| GuestError::Unsupported)?;
        let is_healthy = revision % 2 == 0;
        self.execute(|state| state.set(UPDATING, true)).ok_or(GuestError::Absent)?;
        std::thread::sleep(Duration::from_millis(revision));
        self.execute(|state| state.set(UPDATING, !is_healthy)).ok_or(GuestError::Absent)?;
        Ok(exit(Some((!is_healthy).into())))
    }

    fn flush(&self) -> Result<(), GuestError> {
        if self.state.lock().blocked == "everything" {
            return Err(GuestError::Unsupported);
        }
        self.execute(State::sync).ok_or(GuestError::Absent)
    }
}

/// The guest's port on its host. Dropping this closes the port.
pub(super) struct Port(TcpListener);

impl Port {
    pub(super) fn open(guest: Arc<Guest>) -> Self {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let port = Self(listener.try_clone().unwrap());
        std::thread::spawn(move || {
            while let Ok((stream, _)) = listener.accept() {
                let guest = guest.clone();
                std::thread::spawn(move || guest.serve(&stream));
            }
        });
        port
    }

    pub(super) fn address(&self) -> SocketAddr {
        self.0.local_addr().unwrap()
    }
}

impl Drop for Port {
    fn drop(&mut self) {
        rustix::net::shutdown(&self.0, rustix::net::Shutdown::Both).unwrap();
    }
}
