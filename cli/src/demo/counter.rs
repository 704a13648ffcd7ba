//! The demo's service: an HTTP counter. `GET /count` increments it, and `GET /peek` only reads it.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use sustain_node::operations::Failure;

use super::workload::Response;

/// Clients are served one at a time, so a silent one delays the others by this much.
const CLIENT_TIMEOUT: Duration = Duration::from_millis(500);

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
    serve(args).map_err(|error| Failure::new(1, format!("the demo's service failed: {error}")))
}

fn serve(args: &CounterArgs) -> io::Result<u8> {
    let mut counter = match args.state.as_ref().filter(|path| path.exists()) {
        Some(path) => serde_json::from_slice(&std::fs::read(path)?)?,
        None => Response { count: 0, boot_id: format!("{:032x}", rand::random::<u128>()) },
    };
    match &args.state {
        Some(path) => save(&counter, path)?,
        None => super::init::set_up_guest()?,
    }
    let listener = TcpListener::bind(args.listen)?;
    loop {
        let served = listener.accept().and_then(|(client, _)| answer(&client, &mut counter, args));
        if let Err(error) = served {
            tracing::debug!(%error, "cannot answer a client");
        }
    }
}

fn answer(mut client: &TcpStream, counter: &mut Response, args: &CounterArgs) -> io::Result<()> {
    client.set_read_timeout(Some(CLIENT_TIMEOUT))?;
    client.set_write_timeout(Some(CLIENT_TIMEOUT))?;
    let lines = BufReader::new(client.take(REQUEST_BYTES_MAX)).lines();
    let head = lines.take_while(|line| !matches!(line.as_deref(), Ok(""))).collect::<io::Result<Vec<_>>>()?;
    match head.first().and_then(|line| line.split(' ').nth(1)) {
        Some("/count") => {
            counter.count += 1;
            args.state.as_ref().map_or(Ok(()), |path| save(counter, path))?;
        }
        Some("/peek") => {}
        _ => return client.write_all(b"HTTP/1.0 404 Not Found\r\n\r\n"),
    }
    let body = serde_json::to_string(counter)?;
    client.write_all(format!("HTTP/1.0 200 OK\r\nContent-Type: application/json\r\n\r\n{body}\n").as_bytes())
}

/// Replaces the file atomically, so that a snapshot can copy it at any time.
fn save(counter: &Response, path: &Path) -> io::Result<()> {
    let temporary = path.with_extension("new");
    std::fs::write(&temporary, serde_json::to_vec(counter)?)?;
    std::fs::rename(temporary, path)
}
