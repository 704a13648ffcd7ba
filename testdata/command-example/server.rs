//! An example service for the command driver: a counter whose state is a directory of files.
//!
//! It uses only the standard library, so `build` compiles it with plain `rustc`.
//!
//! ```text
//! server LISTEN STATE       serves
//! server --ask LISTEN       queries a server, and fails without a response
//!
//! GET /count                increments            {"count":6,"boot_id":"…"}
//! GET /peek                 only reads
//! ```
//!
//! Each increment is a line with a time and a unique name. `merge` can therefore combine the increments of two
//! primaries, and repeating a merge is harmless.

use std::env;
use std::fs;
use std::io::{self, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, SystemTime};

/// The timeout for reading a request and for writing a response.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum size of a request.
const REQUEST_BYTES_MAX: usize = 8 * 1024;

fn main() -> ExitCode {
    let arguments: Vec<String> = env::args().skip(1).collect();
    let result = match arguments.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["--ask", address] => ask(address),
        [address, state] => serve(address, Path::new(state)),
        _ => Err(io::Error::other("usage: server LISTEN STATE | server --ask LISTEN")),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("server: {error}");
            ExitCode::FAILURE
        }
    }
}

fn ask(address: &str) -> io::Result<()> {
    let mut stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(CLIENT_TIMEOUT))?;
    stream.write_all(b"GET /peek HTTP/1.0\r\n\r\n")?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer)?;
    if answer.starts_with("HTTP/1.0 200") { Ok(()) } else { Err(io::Error::other("no good answer")) }
}

/// Serves one client at a time, so the files are consistent whenever the process is paused.
fn serve(address: &str, folder: &Path) -> io::Result<()> {
    let state = State::open(folder)?;
    let listener = TcpListener::bind(address)?;
    eprintln!("server: {} at {address}, from {}", state.boot_id, state.count()?);
    for client in listener.incoming() {
        if let Err(error) = client.and_then(|client| answer(client, &state)) {
            eprintln!("server: a client: {error}");
        }
    }
    Ok(())
}

struct State {
    counts: PathBuf,
    /// Created with the state, so that a client can tell a restored state from a new one.
    boot_id: String,
}

impl State {
    fn open(folder: &Path) -> io::Result<Self> {
        let id = folder.join("boot_id");
        if !id.exists() {
            fs::write(folder.join("counts"), "")?;
            write(&id, &unique()?)?;
        }
        Ok(Self { counts: folder.join("counts"), boot_id: fs::read_to_string(id)? })
    }

    /// Appends in one system call, so neither a pause nor a concurrent merge can tear a line.
    fn count_up(&self) -> io::Result<()> {
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).map_err(io::Error::other)?;
        let line = format!("{:.3} {}\n", now.as_secs_f64(), unique()?);
        fs::File::options().append(true).open(&self.counts)?.write_all(line.as_bytes())
    }

    fn count(&self) -> io::Result<usize> {
        Ok(fs::read_to_string(&self.counts)?.lines().count())
    }
}

fn unique() -> io::Result<String> {
    Ok(fs::read_to_string("/proc/sys/kernel/random/uuid")?.trim().to_owned())
}

/// Replaces a file atomically, because a snapshot may be taken at any moment.
fn write(path: &Path, text: &str) -> io::Result<()> {
    let new = path.with_extension("new");
    fs::write(&new, text)?;
    fs::rename(new, path)
}

fn answer(mut client: TcpStream, state: &State) -> io::Result<()> {
    client.set_read_timeout(Some(CLIENT_TIMEOUT))?;
    client.set_write_timeout(Some(CLIENT_TIMEOUT))?;
    let mut request = Vec::new();
    let mut buffer = [0_u8; 1_024];
    while !request.windows(4).any(|four| four == b"\r\n\r\n") && request.len() < REQUEST_BYTES_MAX {
        match client.read(&mut buffer) {
            Ok(0) => return Ok(()),
            Ok(bytes) => request.extend_from_slice(&buffer[..bytes]),
            // On Linux, a read with a timeout fails with EINTR after SIGSTOP and SIGCONT: see signal(7).
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    let counts = request.starts_with(b"GET /count ");
    let (status, body) = if counts || request.starts_with(b"GET /peek ") {
        if counts {
            state.count_up()?;
        }
        ("200 OK", format!("{{\"count\":{},\"boot_id\":\"{}\"}}", state.count()?, state.boot_id))
    } else {
        ("404 Not Found", "{}".to_owned())
    };
    let bytes = body.len();
    write!(client, "HTTP/1.0 {status}\r\nContent-Length: {bytes}\r\nConnection: close\r\n\r\n{body}")
}
