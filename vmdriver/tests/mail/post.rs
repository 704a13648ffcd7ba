//! Just enough of SMTP, POP3 and IMAP to send mail and to look whether it is there.

use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpStream};
use std::thread;
use std::time::{Duration, Instant};

const PATIENCE: Duration = Duration::from_secs(180);

/// Where a guest's mail ports are to be had.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Post {
    pub(crate) smtp: SocketAddr,
    pub(crate) pop3: SocketAddr,
    pub(crate) imap: SocketAddr,
}

impl Post {
    pub(crate) fn wait_for_banner(&self) {
        let started = Instant::now();
        while Talk::open(self.smtp, Duration::from_secs(2))
            .is_none_or(|mut talk| !talk.hear().starts_with("220 "))
        {
            assert!(started.elapsed() < PATIENCE, "no banner from the mail server");
            thread::sleep(Duration::from_millis(50));
        }
    }

    pub(crate) fn wait_for_mails(&self, user: &str, count: usize) {
        let started = Instant::now();
        loop {
            let found = mailbox(self, user).len();
            if found == count {
                return;
            }
            assert!(started.elapsed() < PATIENCE && found < count, "{user} has {found} mails, not {count}");
            thread::sleep(Duration::from_millis(100));
        }
    }
}

/// Sends one mail, and returns once the server has accepted it.
pub(crate) fn send(post: &Post, users: &[&str], id: &str, number: usize) {
    try_send(post, PATIENCE, users, id, number).unwrap();
}

/// The same, where the server may be lost. After an error nobody knows whether it has the mail. No answer may take
/// longer than `patience`. Users may be elsewhere: `user@example.org`.
pub(crate) fn try_send(
    post: &Post,
    patience: Duration,
    users: &[&str],
    id: &str,
    number: usize,
) -> Result<(), String> {
    let mut talk = Talk::open(post.smtp, patience).ok_or("no connection")?;
    talk.ask(None, "220")?;
    talk.ask(Some("HELO test"), "250")?;
    talk.ask(Some("MAIL FROM:<test@example.org>"), "250")?;
    for user in users {
        let place = if user.contains('@') { "" } else { "@mail.test" };
        talk.ask(Some(&format!("RCPT TO:<{user}{place}>")), "250")?;
    }
    talk.ask(Some("DATA"), "354")?;
    let text =
        format!("Message-ID: <{id}>\r\nSubject: number {number}\r\n\r\n{}\r\n.", "some text ".repeat(50));
    talk.ask(Some(&text), "250")?;
    // It is accepted, whatever comes now.
    let _ = talk.ask(Some("QUIT"), "221");
    Ok(())
}

/// The ids of a user's mails.
pub(crate) fn mailbox(post: &Post, user: &str) -> Vec<String> {
    let mut talk = Talk::open(post.pop3, PATIENCE).unwrap();
    talk.expect(None, "+OK");
    talk.expect(Some(&format!("USER {user}")), "+OK");
    talk.expect(Some(&format!("PASS {}", user.replace("user", "secret"))), "+OK");
    let count: usize = talk.expect(Some("STAT"), "+OK").split(' ').nth(1).unwrap().parse().unwrap();
    let ids = (1..=count).map(|number| {
        talk.expect(Some(&format!("TOP {number} 0")), "+OK");
        let mut id = String::new();
        loop {
            let line = talk.hear();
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

/// Fetches and deletes a user's first mail.
#[allow(dead_code, reason = "two suites share this file, and one of them needs it")]
pub(crate) fn delete_first(post: &Post, user: &str) {
    let mut talk = Talk::open(post.pop3, PATIENCE).unwrap();
    talk.expect(None, "+OK");
    talk.expect(Some(&format!("USER {user}")), "+OK");
    talk.expect(Some(&format!("PASS {}", user.replace("user", "secret"))), "+OK");
    talk.expect(Some("DELE 1"), "+OK");
    talk.expect(Some("QUIT"), "+OK");
}

/// How many mails IMAP shows.
pub(crate) fn counted_by_imap(post: &Post, user: &str) -> usize {
    let mut talk = Talk::open(post.imap, PATIENCE).unwrap();
    talk.expect(None, "* OK");
    talk.expect(Some(&format!("a LOGIN {user} {}", user.replace("user", "secret"))), "a OK");
    write!(talk.stream, "b EXAMINE INBOX\r\n").unwrap();
    loop {
        let line = talk.hear();
        if let Some(count) = line.strip_prefix("* ").and_then(|line| line.strip_suffix(" EXISTS")) {
            return count.parse().unwrap();
        }
        assert!(line.starts_with('*'), "{line:?} instead of a count");
    }
}

/// Runs IMAP commands in the inbox of user1. Returns the untagged responses to the last one.
#[allow(dead_code, reason = "two suites share this file, and one of them needs it")]
pub(crate) fn imap(post: &Post, commands: &[&str]) -> String {
    let mut talk = Talk::open(post.imap, PATIENCE).unwrap();
    talk.expect(None, "* OK");
    let mut responses = String::new();
    for command in ["LOGIN user1 secret1", "SELECT INBOX"].iter().chain(commands) {
        responses.clear();
        let mut line = talk.expect(Some(&format!("a {command}")), "");
        while line.starts_with('*') {
            responses += &format!("{line}\n");
            line = talk.hear();
        }
        assert!(line.starts_with("a OK"), "{command}: {line}");
    }
    responses
}

/// A conversation in lines.
struct Talk {
    stream: TcpStream,
    lines: BufReader<TcpStream>,
}

impl Talk {
    fn open(address: SocketAddr, patience: Duration) -> Option<Self> {
        let stream = TcpStream::connect_timeout(&address, patience).ok()?;
        stream.set_read_timeout(Some(patience)).ok()?;
        let lines = BufReader::new(stream.try_clone().ok()?);
        Some(Self { stream, lines })
    }

    /// The next line; empty if there is none.
    fn hear(&mut self) -> String {
        let mut line = String::new();
        let _ = self.lines.read_line(&mut line);
        line.trim_end().to_owned()
    }

    fn expect(&mut self, say: Option<&str>, answer: &str) -> String {
        self.ask(say, answer).unwrap()
    }

    fn ask(&mut self, say: Option<&str>, answer: &str) -> Result<String, String> {
        if let Some(say) = say {
            write!(self.stream, "{say}\r\n").map_err(|error| error.to_string())?;
        }
        let line = self.hear();
        if line.starts_with(answer) { Ok(line) } else { Err(format!("{say:?} was answered by {line:?}")) }
    }
}
