//! A tar archive that a program writes while it is uploaded, so that it needs neither memory nor temporary space.
//!
//! The guest accepts only a complete archive, and the last bytes are held back until the source is known to be sound.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Cursor, Read, Take};
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};

use sustain_node::exit;
use sustain_node::operations::Failure;

use super::survey::Survey;
use super::tree::Tree;
use crate::host;
use crate::host::{COPY_TIMEOUT, Host, cannot};
use crate::interrupt::Interrupt;

/// The number of bytes that are held back. They include the padding of an archive, and a small last member.
const HELD_BYTES: u64 = 32 << 10;

/// The programs that unpack a file, by its first bytes.
const DECOMPRESSORS: [(&[u8], &str); 4] =
    [(b"\x1f\x8b", "gzip"), (b"\xfd7zXZ", "xz"), (b"\x28\xb5\x2f\xfd", "zstd"), (b"BZh", "bzip2")];

#[derive(Clone)]
pub(crate) struct Stream {
    program: &'static str,
    arguments: Vec<OsString>,
    pub(crate) bytes: u64,
    /// A tree that must keep the stamp of its survey.
    watched: Option<(Tree, i128)>,
}

impl Stream {
    /// Describes the output of `tar --create` with these further arguments.
    pub(super) fn of_files(host: &Host, further: Vec<OsString>) -> Result<Self, Failure> {
        let mut arguments = ["--create", "--numeric-owner", "--no-unquote"].map(OsString::from).to_vec();
        arguments.extend(further);
        // GNU tar reads no contents for this destination.
        let mut measure = host::tar();
        measure.args(["--file=/dev/null", "--totals"]).args(&arguments);
        let printed = host.run(&mut measure, COPY_TIMEOUT, "cannot pack the files")?;
        let total =
            printed.messages.lines().rev().find_map(|line| line.strip_prefix("Total bytes written: "));
        let bytes = total.and_then(|text| text.split(' ').next()?.parse().ok());
        let bytes =
            bytes.ok_or_else(|| Failure::new(exit::FAILURE, "tar has not reported the archive's size"))?;
        arguments.insert(0, "--file=-".into());
        Ok(Self { program: "tar", arguments, bytes, watched: None })
    }

    /// Describes the contents of a tar file, which may be compressed. It fails if they are longer than `bytes_max`.
    pub(crate) fn of_archive(host: &Host, path: &Path, bytes_max: u64) -> Result<Self, Failure> {
        let unreadable = cannot("read", path);
        let mut head = Vec::new();
        File::open(path).and_then(|file| file.take(8).read_to_end(&mut head)).map_err(&unreadable)?;
        let mut stream =
            Self { program: "cat", arguments: vec!["--".into(), path.into()], bytes: 0, watched: None };
        if let Some((_, program)) = DECOMPRESSORS.iter().find(|(magic, _)| head.starts_with(magic)) {
            stream.program = program;
            stream.arguments.insert(0, "-dc".into());
        }
        let mut producer = stream.spawn(host, bytes_max).map_err(&unreadable)?;
        loop {
            host.check_interrupt()?;
            let count =
                io::copy(&mut (&mut producer.output).take(1 << 20), &mut io::sink()).map_err(&unreadable)?;
            if count == 0 {
                break;
            }
            stream.bytes += count;
        }
        if stream.bytes == bytes_max {
            return Err(Failure::new(
                exit::USAGE,
                format!("the contents of {} exceed the disk", path.display()),
            )
            .with_hint("--disk-size makes the disk larger"));
        }
        producer.finish().map_err(&unreadable)?;
        Ok(stream)
    }

    /// Makes the stream fail before its end if the tree has changed since this survey.
    pub(crate) fn watching(self, tree: Tree, survey: &Survey) -> Self {
        Self { watched: Some((tree, survey.stamp)), ..self }
    }

    fn spawn(&self, host: &Host, limit_bytes: u64) -> io::Result<Producer> {
        let messages = tempfile::tempfile_in(host.path(""))?;
        let mut command = Command::new(self.program);
        command.args(&self.arguments).env_remove("TAR_OPTIONS").env("LC_ALL", "C");
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(messages.try_clone()?);
        let started = command.spawn();
        let mut child =
            started.map_err(|error| io::Error::other(format!("cannot run {}: {error}", self.program)))?;
        let output = child.stdout.take().ok_or(io::ErrorKind::BrokenPipe)?.take(limit_bytes);
        Ok(Producer { child, output, messages })
    }

    pub(crate) fn open(&self, host: &Host) -> io::Result<impl Read + Send + use<>> {
        let producer = self.spawn(host, self.bytes.saturating_sub(HELD_BYTES))?;
        Ok(Reader { stream: self.clone(), producer, interrupt: host.interrupt.clone(), end: None })
    }
}

/// A running program. Dropping it kills the program.
struct Producer {
    child: Child,
    output: Take<ChildStdout>,
    messages: File,
}

impl Producer {
    /// Waits for a program whose output has ended, and fails with its messages unless it has succeeded.
    fn finish(&mut self) -> io::Result<()> {
        let status = self.child.wait()?;
        if status.success() {
            return Ok(());
        }
        Err(io::Error::other(format!("{} ({status})", host::read(self.messages.try_clone()?)?.trim())))
    }
}

impl Drop for Producer {
    fn drop(&mut self) {
        // The program may have ended already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

struct Reader {
    stream: Stream,
    producer: Producer,
    interrupt: Interrupt,
    /// The bytes that were held back, once they may be sent.
    end: Option<Cursor<Vec<u8>>>,
}

impl Reader {
    /// Returns the last bytes, if the program has succeeded and its source has not changed.
    fn checked_end(&mut self) -> io::Result<Vec<u8>> {
        let changed =
            || io::Error::other("it has changed while it was read; stop the programs that write to it");
        let expected = self.stream.bytes.min(HELD_BYTES);
        let mut end = Vec::new();
        self.producer.output.set_limit(expected + 1);
        if self.producer.output.read_to_end(&mut end)? as u64 > expected {
            return Err(changed());
        }
        self.producer.finish()?;
        if (end.len() as u64) < expected {
            return Err(changed());
        }
        if let Some((tree, stamp)) = &self.stream.watched {
            let survey = Survey::of(tree, &self.interrupt, &mut io::sink());
            if survey.map_err(|failure| io::Error::other(failure.error))?.stamp != *stamp {
                return Err(changed());
            }
        }
        Ok(end)
    }
}

impl Read for Reader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if let Some(end) = &mut self.end {
            return end.read(buffer);
        }
        if self.interrupt.is_set() {
            return Err(io::Error::other("interrupted"));
        }
        // Each result becomes one request, so the small writes of the program are joined.
        let mut count = 0;
        while count < buffer.len() {
            match self.producer.output.read(&mut buffer[count..]) {
                Ok(0) => break,
                Ok(bytes) => count += bytes,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        if count > 0 || buffer.is_empty() {
            return Ok(count);
        }
        let end = self.checked_end()?;
        self.end.insert(Cursor::new(end)).read(buffer)
    }
}
