//! The demo's service: an HTTP counter. `GET /count` increments it, and `GET /peek` only reads it.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use parking_lot::Mutex;
use sustain_node::exit;
use sustain_node::operations::Failure;

use super::workload::Response;

/// The number of connections that are served at once.
const WORKERS: usize = 8;

/// How long a silent client keeps its connection.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum size of a request.
const REQUEST_BYTES_MAX: u64 = 8_192;

/// Run the service of `snapctl demo`
#[derive(Debug, Args)]
#[command(hide = true)]
pub(crate) struct CounterArgs {
    /// Address to listen on
    listen: SocketAddr,

    /// Keep the count in this file [default: in memory, as the first process of the demo's guest]
    state: Option<PathBuf>,
}

pub(crate) fn run(args: &CounterArgs) -> Result<u8, Failure> {
    serve(args).map_err(|error| Failure::new(exit::FAILURE, format!("the demo's service failed: {error}")))
}

fn serve(args: &CounterArgs) -> io::Result<u8> {
    let counter = match args.state.as_ref().filter(|path| path.exists()) {
        Some(path) => serde_json::from_slice(&std::fs::read(path)?)?,
        None => Response { count: 0, boot_id: format!("{:032x}", rand::random::<u128>()) },
    };
    match &args.state {
        Some(path) => save(&counter, path)?,
        None => super::init::set_up_guest()?,
    }
    let (listener, counter) = (TcpListener::bind(args.listen)?, Mutex::new(counter));
    let work = || {
        loop {
            let served = listener.accept().and_then(|(client, _)| serve_client(&client, &counter, args));
            if let Err(error) = served {
                tracing::debug!(%error, "cannot answer a client");
            }
        }
    };
    std::thread::scope(|scope| {
        (0..WORKERS).try_for_each(|_| std::thread::Builder::new().spawn_scoped(scope, work).map(drop))
    })?;
    Ok(exit::SUCCESS)
}

/// Answers one request of HTTP/1.0, or any number of HTTP/1.1.
fn serve_client(mut client: &TcpStream, counter: &Mutex<Response>, args: &CounterArgs) -> io::Result<()> {
    client.set_read_timeout(Some(CLIENT_TIMEOUT))?;
    client.set_write_timeout(Some(CLIENT_TIMEOUT))?;
    let mut reader = BufReader::new(client);
    loop {
        let lines = (&mut reader).take(REQUEST_BYTES_MAX).lines();
        let head =
            lines.take_while(|line| !matches!(line.as_deref(), Ok(""))).collect::<io::Result<Vec<_>>>()?;
        let Some(request) = head.first() else { return Ok(()) };
        let Some(body) = answer(request, &mut counter.lock(), args)? else {
            return client.write_all(b"HTTP/1.0 404 Not Found\r\n\r\n");
        };
        let fields = format!("Content-Type: application/json\r\nContent-Length: {}", body.len());
        client.write_all(format!("HTTP/1.1 200 OK\r\n{fields}\r\n\r\n{body}").as_bytes())?;
        let wants_close = head.iter().any(|line| line.eq_ignore_ascii_case("connection: close"));
        if wants_close || !request.ends_with(" HTTP/1.1") {
            return Ok(());
        }
    }
}

/// The body of the response, if the path exists.
fn answer(request: &str, counter: &mut Response, args: &CounterArgs) -> io::Result<Option<String>> {
    match request.split(' ').nth(1) {
        Some("/count") => {
            counter.count += 1;
            args.state.as_ref().map_or(Ok(()), |path| save(counter, path))?;
        }
        Some("/peek") => {}
        _ => return Ok(None),
    }
    Ok(Some(serde_json::to_string(counter)? + "\n"))
}

/// Replaces the file atomically, so that a snapshot can copy it at any time.
fn save(counter: &Response, path: &Path) -> io::Result<()> {
    let temporary = path.with_extension("new");
    std::fs::write(&temporary, serde_json::to_vec(counter)?)?;
    std::fs::rename(temporary, path)
}
