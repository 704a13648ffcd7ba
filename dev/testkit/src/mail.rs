//! Minimal SMTP, POP3 and IMAP clients for the mail guest.

use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpStream};
use std::thread;
use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_secs(180);

/// The addresses of a mail server.
#[derive(Debug, Clone, Copy)]
pub struct MailServer {
    /// The SMTP listener.
    pub smtp: SocketAddr,
    /// The POP3 listener.
    pub pop3: SocketAddr,
    /// The IMAP listener.
    pub imap: SocketAddr,
}

impl MailServer {
    /// Waits for the SMTP greeting.
    pub fn wait_for_banner(&self) {
        let started = Instant::now();
        while Session::open(self.smtp, Duration::from_secs(2))
            .is_none_or(|mut session| !session.read_line().starts_with("220 "))
        {
            assert!(started.elapsed() < TIMEOUT, "no banner from the mail server");
            thread::sleep(Duration::from_millis(50));
        }
    }

    /// Waits until `user` has `count` messages. Panics if there are more.
    pub fn wait_for_mails(&self, user: &str, count: usize) {
        let started = Instant::now();
        loop {
            let found = mailbox(self, user).len();
            if found == count {
                return;
            }
            assert!(started.elapsed() < TIMEOUT && found < count, "{user} has {found} messages, not {count}");
            thread::sleep(Duration::from_millis(100));
        }
    }
}

/// Sends one message, and returns once the server has accepted it.
pub fn send(server: &MailServer, users: &[&str], id: &str, number: usize) {
    try_send(server, TIMEOUT, users, id, number).unwrap();
}

/// Like [`send`], for a server that may fail. After an error it is unknown whether the message was accepted.
/// `timeout` applies to each response. A user may have an explicit domain: `user@example.org`.
pub fn try_send(
    server: &MailServer,
    timeout: Duration,
    users: &[&str],
    id: &str,
    number: usize,
) -> Result<(), String> {
    let mut session = Session::open(server.smtp, timeout).ok_or("no connection")?;
    session.request(None, "220")?;
    session.request(Some("HELO test"), "250")?;
    session.request(Some("MAIL FROM:<test@example.org>"), "250")?;
    for user in users {
        let domain = if user.contains('@') { "" } else { "@mail.test" };
        session.request(Some(&format!("RCPT TO:<{user}{domain}>")), "250")?;
    }
    session.request(Some("DATA"), "354")?;
    let text =
        format!("Message-ID: <{id}>\r\nSubject: number {number}\r\n\r\n{}\r\n.", "some text ".repeat(50));
    session.request(Some(&text), "250")?;
    // The message is accepted even if QUIT fails.
    let _ = session.request(Some("QUIT"), "221");
    Ok(())
}

/// The IDs of a user's messages, read by POP3.
pub fn mailbox(server: &MailServer, user: &str) -> Vec<String> {
    let mut session = Session::open(server.pop3, TIMEOUT).unwrap();
    session.expect(None, "+OK");
    session.expect(Some(&format!("USER {user}")), "+OK");
    session.expect(Some(&format!("PASS {}", user.replace("user", "secret"))), "+OK");
    let count: usize = session.expect(Some("STAT"), "+OK").split(' ').nth(1).unwrap().parse().unwrap();
    let ids = (1..=count).map(|number| {
        session.expect(Some(&format!("TOP {number} 0")), "+OK");
        let mut id = String::new();
        loop {
            let line = session.read_line();
            if let Some(text) = line.strip_prefix("Message-ID: <") {
                id = text.trim_end_matches('>').to_owned();
            }
            if line == "." {
                return id;
            }
        }
    });
    ids.collect()
}

/// Deletes a user's first message by POP3.
pub fn delete_first(server: &MailServer, user: &str) {
    let mut session = Session::open(server.pop3, TIMEOUT).unwrap();
    session.expect(None, "+OK");
    session.expect(Some(&format!("USER {user}")), "+OK");
    session.expect(Some(&format!("PASS {}", user.replace("user", "secret"))), "+OK");
    session.expect(Some("DELE 1"), "+OK");
    session.expect(Some("QUIT"), "+OK");
}

/// The number of a user's messages according to IMAP.
pub fn counted_by_imap(server: &MailServer, user: &str) -> usize {
    let mut session = Session::open(server.imap, TIMEOUT).unwrap();
    session.expect(None, "* OK");
    session.expect(Some(&format!("a LOGIN {user} {}", user.replace("user", "secret"))), "a OK");
    write!(session.stream, "b EXAMINE INBOX\r\n").unwrap();
    loop {
        let line = session.read_line();
        if let Some(count) = line.strip_prefix("* ").and_then(|line| line.strip_suffix(" EXISTS")) {
            return count.parse().unwrap();
        }
        assert!(line.starts_with('*'), "{line:?} instead of a count");
    }
}

/// Runs IMAP commands in the inbox of user1. Returns the untagged responses to the last one.
pub fn imap(server: &MailServer, commands: &[&str]) -> String {
    let mut session = Session::open(server.imap, TIMEOUT).unwrap();
    session.expect(None, "* OK");
    let mut responses = String::new();
    for command in ["LOGIN user1 secret1", "SELECT INBOX"].iter().chain(commands) {
        responses.clear();
        let mut line = session.expect(Some(&format!("a {command}")), "");
        while line.starts_with('*') {
            responses += &format!("{line}\n");
            line = session.read_line();
        }
        assert!(line.starts_with("a OK"), "{command}: {line}");
    }
    responses
}

/// A connection with a line-based protocol.
struct Session {
    stream: TcpStream,
    lines: BufReader<TcpStream>,
}

impl Session {
    fn open(address: SocketAddr, timeout: Duration) -> Option<Self> {
        let stream = TcpStream::connect_timeout(&address, timeout).ok()?;
        stream.set_read_timeout(Some(timeout)).ok()?;
        let lines = BufReader::new(stream.try_clone().ok()?);
        Some(Self { stream, lines })
    }

    /// The next line; empty if there is none.
    fn read_line(&mut self) -> String {
        let mut line = String::new();
        let _ = self.lines.read_line(&mut line);
        line.trim_end().to_owned()
    }

    fn expect(&mut self, command: Option<&str>, prefix: &str) -> String {
        self.request(command, prefix).unwrap()
    }

    fn request(&mut self, command: Option<&str>, prefix: &str) -> Result<String, String> {
        if let Some(command) = command {
            write!(self.stream, "{command}\r\n").map_err(|error| error.to_string())?;
        }
        let line = self.read_line();
        if line.starts_with(prefix) {
            Ok(line)
        } else {
            Err(format!("unexpected response to {command:?}: {line:?}"))
        }
    }
}
