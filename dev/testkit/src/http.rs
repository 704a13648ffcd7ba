//! HTTP GET requests over TCP and Unix sockets.
//!
//! Each request opens its own connection from the calling thread, and so in that thread's network namespace. Proxy
//! settings in the environment are ignored, and redirects are not followed.

use std::io::{self, Read, Write};
use std::net::SocketAddr;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::Value;
use ureq::Agent;
use ureq::config::Config;
use ureq::unversioned::resolver::DefaultResolver;
use ureq::unversioned::transport::{
    Buffers, ConnectionDetails, Connector, LazyBuffers, NextTimeout, Transport,
};

/// Each request fills two new buffers, and with the default size that takes most of its time.
const BUFFER_BYTES: usize = 8 << 10;

/// A complete response, with any status.
#[derive(Debug, Clone)]
pub struct Response {
    /// The status code.
    pub status: u16,
    /// The body.
    pub body: String,
}

impl Response {
    /// Returns the body, or an error if the status is not 200.
    pub fn text(self) -> io::Result<String> {
        match self.status {
            200 => Ok(self.body),
            status => Err(io::Error::other(format!("HTTP status {status}: {}", self.body))),
        }
    }

    /// Parses the body, or returns an error if the status is not 200.
    pub fn json(self) -> io::Result<Value> {
        Ok(serde_json::from_str(&self.text()?)?)
    }
}

/// Requests `path` from a server. `timeout` applies to connecting and to each read.
pub fn get(server: SocketAddr, path: &str, timeout: Duration) -> io::Result<Response> {
    get_with(server, path, timeout, timeout)
}

/// Like [`get`], with separate timeouts.
pub fn get_with(server: SocketAddr, path: &str, connect: Duration, read: Duration) -> io::Result<Response> {
    call(&config(connect, read).new_agent(), &format!("http://{server}{path}"))
}

/// Requests `path` from a server on a Unix socket, such as a node's admin API. `timeout` applies to each read.
pub fn get_unix(socket: &Path, path: &str, timeout: Duration) -> io::Result<Response> {
    let connector = UnixConnector(socket.to_owned());
    let agent = Agent::with_parts(config(timeout, timeout), connector, DefaultResolver::default());
    // The connector ignores the address. A numeric one avoids a name lookup.
    call(&agent, &format!("http://127.0.0.1{path}"))
}

fn config(connect: Duration, read: Duration) -> Config {
    let builder = Config::builder().proxy(None).max_redirects(0).http_status_as_error(false);
    let builder = builder.input_buffer_size(BUFFER_BYTES).output_buffer_size(BUFFER_BYTES);
    builder.timeout_connect(Some(connect)).timeout_per_read(Some(read)).build()
}

fn call(agent: &Agent, url: &str) -> io::Result<Response> {
    let mut response = agent.get(url).header("Connection", "close").call().map_err(ureq::Error::into_io)?;
    let mut body = String::new();
    response.body_mut().as_reader().read_to_string(&mut body)?;
    Ok(Response { status: response.status().as_u16(), body })
}

#[derive(Debug)]
struct UnixConnector(PathBuf);

impl Connector for UnixConnector {
    type Out = UnixTransport;

    fn connect(&self, details: &ConnectionDetails, _: Option<()>) -> Result<Option<Self::Out>, ureq::Error> {
        let stream = UnixStream::connect(&self.0)?;
        stream.set_read_timeout(details.config.timeout_per_read())?;
        let buffers =
            LazyBuffers::new(details.config.input_buffer_size(), details.config.output_buffer_size());
        Ok(Some(UnixTransport { stream, buffers }))
    }
}

#[derive(Debug)]
struct UnixTransport {
    stream: UnixStream,
    buffers: LazyBuffers,
}

impl Transport for UnixTransport {
    fn buffers(&mut self) -> &mut dyn Buffers {
        &mut self.buffers
    }

    fn transmit_output(&mut self, amount: usize, _: NextTimeout) -> Result<(), ureq::Error> {
        Ok(self.stream.write_all(&self.buffers.output()[..amount])?)
    }

    fn await_input(&mut self, _: NextTimeout) -> Result<bool, ureq::Error> {
        let amount = loop {
            match self.stream.read(self.buffers.input_append_buf()) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                result => break result?,
            }
        };
        self.buffers.input_appended(amount);
        Ok(amount > 0)
    }

    /// Connections are never reused.
    fn is_open(&mut self) -> bool {
        false
    }
}
