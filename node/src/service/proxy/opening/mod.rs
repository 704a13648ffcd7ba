//! Logic: finds the name that a client asks for in its opening, which is a TLS ClientHello or the head of an HTTP/1
//! request.

#[cfg(any(test, feature = "testing"))]
pub mod fuzzing;
#[cfg(test)]
mod tests;

use axum::http::uri::{Authority, Uri};
use rustls::AlertDescription;
use rustls::server::Acceptor;

use crate::limits::OPENING_BYTES_MAX;

/// The first byte of a TLS handshake record. No HTTP request starts with it.
const TLS_HANDSHAKE: u8 = 22;

/// A fatal TLS alert without its last byte, the description.
const TLS_FATAL_ALERT: [u8; 6] = [21, 3, 3, 0, 2, 2];

/// What the bytes that have arrived so far say.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Asked {
    Undecided,
    /// The name has no port, but may have capitals and a trailing dot.
    Name(String),
    NoName,
}

/// Why a client of a shared port reaches no service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Refusal {
    Malformed,
    TooLarge,
    UnknownName,
    /// The service that has the name is stopped, or this node may not serve it.
    Unavailable,
}

/// The first bytes of a connection.
#[derive(Default)]
pub(super) struct Opening {
    bytes: Vec<u8>,
    /// The first byte chooses the parser.
    parser: Option<Parser>,
}

enum Parser {
    Tls(Box<Acceptor>),
    Http(HttpHead),
}

impl Opening {
    /// Adds bytes from the client. Only [`Asked::Undecided`] permits a further call.
    pub(super) fn push(&mut self, new: &[u8]) -> Result<Asked, Refusal> {
        let Some(first) = new.first() else { return Ok(Asked::Undecided) };
        let room = OPENING_BYTES_MAX.saturating_sub(self.bytes.len());
        let allowed = &new[..new.len().min(room)];
        self.bytes.extend_from_slice(new);
        let parser = self.parser.get_or_insert_with(|| match *first {
            TLS_HANDSHAKE => Parser::Tls(Box::default()),
            _ => Parser::Http(HttpHead::default()),
        });
        let asked = match parser {
            Parser::Tls(acceptor) => push_tls(acceptor, allowed)?,
            Parser::Http(head) => head.push(allowed)?,
        };
        if asked == Asked::Undecided && self.bytes.len() >= OPENING_BYTES_MAX {
            return Err(Refusal::TooLarge);
        }
        Ok(asked)
    }

    /// Words a refusal in the client's protocol. The response repeats nothing that the client has sent.
    pub(super) fn response(&self, refusal: Refusal) -> Vec<u8> {
        match self.parser {
            Some(Parser::Tls(_)) => tls_alert(refusal),
            _ => http_response(refusal),
        }
    }

    /// Returns all bytes that were pushed.
    pub(super) fn into_bytes(self) -> Vec<u8> {
        self.bytes
    }
}

fn push_tls(acceptor: &mut Acceptor, mut new: &[u8]) -> Result<Asked, Refusal> {
    while acceptor.read_tls(&mut new).map_err(|_| Refusal::Malformed)? > 0 {
        if let Some(accepted) = acceptor.accept().map_err(|_| Refusal::Malformed)? {
            let name = accepted.client_hello().server_name().map(str::to_owned);
            return Ok(name.map_or(Asked::NoName, Asked::Name));
        }
        // The acceptor would take an empty read for the end of the connection.
        if new.is_empty() {
            return Ok(Asked::Undecided);
        }
    }
    Err(Refusal::Malformed)
}

/// Reads a request up to its `Host` field. Each line is parsed once, however slowly it arrives.
#[derive(Default)]
struct HttpHead {
    line: Vec<u8>,
    has_request_line: bool,
}

impl HttpHead {
    fn push(&mut self, new: &[u8]) -> Result<Asked, Refusal> {
        for part in new.split_inclusive(|byte| *byte == b'\n') {
            self.line.extend_from_slice(part);
            if !part.ends_with(b"\n") {
                break;
            }
            let asked = if self.has_request_line { self.field_line()? } else { self.request_line()? };
            if asked != Asked::Undecided {
                return Ok(asked);
            }
            self.line.clear();
        }
        Ok(Asked::Undecided)
    }

    fn request_line(&mut self) -> Result<Asked, Refusal> {
        let mut request = httparse::Request::new(&mut []);
        request.parse(&self.line).map_err(|_| Refusal::Malformed)?;
        // Empty lines may precede a request.
        let Some(target) = request.path else { return Ok(Asked::Undecided) };
        self.has_request_line = true;
        // A server prefers the host of an absolute target to the `Host` field.
        let host = target.parse::<Uri>().ok().and_then(|uri| uri.host().map(str::to_owned));
        Ok(host.map_or(Asked::Undecided, Asked::Name))
    }

    fn field_line(&self) -> Result<Asked, Refusal> {
        const HOST: &[u8] = b"host:";
        if self.line.trim_ascii().is_empty() {
            return Ok(Asked::NoName);
        }
        let value = match self.line.split_at_checked(HOST.len()) {
            Some((name, value)) if name.eq_ignore_ascii_case(HOST) => value.trim_ascii(),
            _ => return Ok(Asked::Undecided),
        };
        if value.is_empty() {
            return Ok(Asked::NoName);
        }
        match Authority::try_from(value) {
            Ok(authority) if !value.contains(&b'@') => Ok(Asked::Name(authority.host().to_owned())),
            _ => Err(Refusal::Malformed),
        }
    }
}

fn tls_alert(refusal: Refusal) -> Vec<u8> {
    let description = match refusal {
        Refusal::Malformed | Refusal::TooLarge => AlertDescription::HandshakeFailure,
        Refusal::UnknownName => AlertDescription::UnrecognisedName,
        Refusal::Unavailable => AlertDescription::InternalError,
    };
    [&TLS_FATAL_ALERT[..], &[description.into()]].concat()
}

fn http_response(refusal: Refusal) -> Vec<u8> {
    let (status, text) = match refusal {
        Refusal::Malformed => ("400 Bad Request", "This port expects TLS, or HTTP/1 with a valid Host.\n"),
        Refusal::TooLarge => ("431 Request Header Fields Too Large", "The Host field comes too late.\n"),
        Refusal::UnknownName => ("421 Misdirected Request", "No service on this port has that hostname.\n"),
        Refusal::Unavailable => ("503 Service Unavailable", "The service is stopped or unavailable here.\n"),
    };
    let length = text.len();
    format!(
        "HTTP/1.1 {status}\r\nContent-Type: text/plain\r\nContent-Length: {length}\r\nConnection: close\r\n\r\n{text}"
    )
    .into_bytes()
}
