//! A proxy that records the requests to an S3 server, and injects faults.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;

use parking_lot::Mutex;

/// What happens to a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Treatment {
    /// The server answers it.
    Pass,
    /// The proxy answers with this status and S3 error code, and repeats the request's headers as S3 does.
    Refuse(u16, &'static str),
    /// The connection is closed before the request's body is read.
    Reset,
    /// The server carries it out, but only half of the response arrives.
    Cut,
    /// It never gets a response.
    Hang,
}

type Rule = Box<dyn FnMut(&str) -> Treatment + Send>;

struct Shared {
    rule: Rule,
    requests: Vec<(String, Treatment)>,
}

/// A proxy on loopback. It runs until the process ends.
pub struct Proxy {
    /// The address on which it listens.
    pub address: SocketAddr,
    shared: Arc<Mutex<Shared>>,
}

impl Proxy {
    /// Starts to pass all requests to a server.
    pub fn start(server: SocketAddr) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let shared =
            Arc::new(Mutex::new(Shared { rule: Box::new(|_| Treatment::Pass), requests: Vec::new() }));
        let proxy = Self { address: listener.local_addr().unwrap(), shared: shared.clone() };
        std::thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let shared = shared.clone();
                std::thread::spawn(move || serve(&client, server, &shared));
            }
        });
        proxy
    }

    /// Decides the treatment of each further request by its first line.
    pub fn set_rule(&self, rule: impl FnMut(&str) -> Treatment + Send + 'static) {
        self.shared.lock().rule = Box::new(rule);
    }

    /// The first lines of the requests that have had this treatment.
    pub fn requests(&self, treatment: Treatment) -> Vec<String> {
        self.shared
            .lock()
            .requests
            .iter()
            .filter(|(_, it)| *it == treatment)
            .map(|(line, _)| line.clone())
            .collect()
    }
}

/// Serves one request.
fn serve(mut client: &TcpStream, server: SocketAddr, shared: &Mutex<Shared>) -> io::Result<()> {
    let mut reader = BufReader::new(client);
    let head = read_head(&mut reader);
    let Some(first) = head.first() else { return Ok(()) };
    let treatment = (shared.lock().rule)(first);
    shared.lock().requests.push((first.clone(), treatment));
    let length = content_length(&head);
    let head = head.join("\r\n");
    match treatment {
        Treatment::Reset => Ok(()),
        Treatment::Hang => io::copy(&mut reader, &mut io::sink()).map(drop),
        Treatment::Refuse(status, code) => {
            io::copy(&mut reader.take(length), &mut io::sink())?;
            let body =
                format!("<Error><Code>{code}</Code><CanonicalRequest>{head}</CanonicalRequest></Error>");
            write!(
                client,
                "HTTP/1.1 {status} No\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{body}",
                body.len()
            )
        }
        Treatment::Pass | Treatment::Cut => {
            let mut request = format!("{head}\r\nconnection: close\r\n\r\n").into_bytes();
            reader.take(length).read_to_end(&mut request)?;
            let mut upstream = TcpStream::connect(server)?;
            upstream.write_all(&request)?;
            let mut response = read_response(&upstream)?;
            if treatment == Treatment::Cut {
                response.truncate(response.len() / 2);
            }
            client.write_all(&response)
        }
    }
}

fn read_head(reader: &mut impl BufRead) -> Vec<String> {
    reader.lines().map_while(Result::ok).take_while(|line| !line.is_empty()).collect()
}

fn content_length(head: &[String]) -> u64 {
    head.iter()
        .find_map(|line| line.to_lowercase().strip_prefix("content-length: ")?.parse().ok())
        .unwrap_or(0)
}

/// Reads a response by its framing, because SeaweedFS sometimes leaves a connection open that it should close.
fn read_response(upstream: &TcpStream) -> io::Result<Vec<u8>> {
    let mut reader = BufReader::new(upstream);
    let head = read_head(&mut reader);
    let mut response = (head.join("\r\n") + "\r\n\r\n").into_bytes();
    if head.iter().any(|line| line.eq_ignore_ascii_case("transfer-encoding: chunked")) {
        while !response.ends_with(b"\r\n0\r\n\r\n") && reader.read_until(b'\n', &mut response)? > 0 {}
    } else {
        reader.take(content_length(&head)).read_to_end(&mut response)?;
    }
    Ok(response)
}
