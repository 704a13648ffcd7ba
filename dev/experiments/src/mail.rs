//! The mail guest, the load on it, and its users.

use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, bail, ensure};

use crate::programs::Process;

/// With one it reaches a third of the paper's load under emulation.
pub const CPUS: u32 = 2;
/// Of the guest.
pub const MEMORY_MIB: u64 = 384;
/// Users of the guest, and their passwords.
pub const USERS: [(&str, &str); 2] = [("user1", "secret1"), ("user2", "secret2")];

/// It boots within 25 to 50 s under emulation, on a machine that has nothing else to do.
const BOOT_PATIENCE: Duration = Duration::from_secs(600);
/// An answer may wait for a snapshot of the paper's way.
const PATIENCE: Duration = Duration::from_secs(120);
const CONNECT_PATIENCE: Duration = Duration::from_secs(5);
const VISITS_EVERY: Duration = Duration::from_millis(100);

/// The folder that `make guest-mail` has filled.
#[derive(Debug, Clone)]
pub struct MailGuest(pub PathBuf);

impl MailGuest {
    /// One of its files.
    ///
    /// # Errors
    /// If it is not there.
    pub fn file(&self, name: &str) -> anyhow::Result<PathBuf> {
        let path = self.0.join(name);
        path.canonicalize().with_context(|| format!("{} is missing: `make guest-mail`", path.display()))
    }
}

/// postal at work, as in the paper; dropping it ends it.
#[derive(Debug)]
pub struct Load {
    is_over: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Load {
    /// Has this postal send so many mails a minute from now on, of up to 10 KB of random text.
    ///
    /// # Errors
    /// If postal is not there.
    pub fn start(
        mut postal: Command,
        smtp: SocketAddr,
        mails_a_minute: u32,
        scratch: &Path,
    ) -> anyhow::Result<Self> {
        let users: String = USERS.iter().map(|(user, _)| format!("{user}@mail.test\n")).collect();
        std::fs::write(scratch.join("users"), users)?;
        postal.args(["-m", "10", "-t", "5", "-c", "3", "-r", &mails_a_minute.to_string()]);
        postal.arg(format!("[{}]{}", smtp.ip(), smtp.port())).arg("users");
        // It leaves a log of its own where it runs.
        let log = File::create(scratch.join("postal.out"))?;
        postal.current_dir(scratch).stdin(Stdio::null()).stderr(log.try_clone()?).stdout(log);
        let mut process = Process::start(&mut postal)?;
        let is_over = Arc::new(AtomicBool::new(false));
        let told = Arc::clone(&is_over);
        let keep = move || {
            while !told.load(SeqCst) {
                std::thread::sleep(VISITS_EVERY);
                // It gives up when a server is lost while it speaks to it.
                if process.has_ended() {
                    process = match Process::start(&mut postal) {
                        Ok(next) => next,
                        Err(_) => break,
                    };
                }
            }
        };
        Ok(Self { is_over, thread: Some(std::thread::spawn(keep)) })
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        self.is_over.store(true, SeqCst);
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

/// A conversation in lines.
struct Talk {
    stream: TcpStream,
    lines: BufReader<TcpStream>,
}

impl Talk {
    fn open(address: SocketAddr, patience: Duration) -> anyhow::Result<Self> {
        let stream = TcpStream::connect_timeout(&address, CONNECT_PATIENCE)?;
        stream.set_read_timeout(Some(patience))?;
        let lines = BufReader::new(stream.try_clone()?);
        Ok(Self { stream, lines })
    }

    fn hear(&mut self) -> anyhow::Result<String> {
        let mut line = String::new();
        ensure!(self.lines.read_line(&mut line)? > 0, "the connection has ended");
        Ok(line.trim_end().to_owned())
    }

    /// Says something and expects an answer that begins like this.
    fn say(&mut self, text: &str, answer: &str) -> anyhow::Result<String> {
        write!(self.stream, "{text}\r\n")?;
        let line = self.hear()?;
        ensure!(line.starts_with(answer), "{text} was answered by {line}");
        Ok(line)
    }
}

/// Waits until the mail server greets.
///
/// # Errors
/// If it does not for a long time.
pub fn wait_for_banner(smtp: SocketAddr) -> anyhow::Result<()> {
    let deadline = Instant::now() + BOOT_PATIENCE;
    while Instant::now() < deadline {
        if is_greeted(smtp) {
            return Ok(());
        }
        std::thread::sleep(VISITS_EVERY);
    }
    bail!("no mail server comes up at {smtp}")
}

/// Sends so many mails of this size, and returns when all are accepted.
///
/// # Errors
/// If one is not.
pub fn send(smtp: SocketAddr, mails: u64, kib: u64, name: &str) -> anyhow::Result<()> {
    let mut talk = Talk::open(smtp, PATIENCE)?;
    talk.hear()?;
    talk.say("HELO experiment", "250")?;
    // Lines of 64 bytes.
    let line = format!("{}\r\n", "some text of a mail, ".repeat(3).trim_end());
    let text = line.repeat((kib << 10) as usize / line.len());
    for number in 0..mails {
        talk.say("MAIL FROM:<sender@example.org>", "250")?;
        talk.say(&format!("RCPT TO:<{}@mail.test>", USERS[0].0), "250")?;
        talk.say("DATA", "354")?;
        talk.say(&format!("Message-ID: <{name}-{number}@example.org>\r\n\r\n{text}."), "250")?;
    }
    talk.say("QUIT", "221")?;
    Ok(())
}

/// Asks for the greeting again and again, and remembers the longest time without one.
#[derive(Debug)]
pub struct Visitor {
    is_over: Arc<AtomicBool>,
    thread: JoinHandle<Duration>,
}

impl Visitor {
    /// Begins now, in the network of this thread.
    #[must_use]
    pub fn start(smtp: SocketAddr) -> Self {
        let is_over = Arc::new(AtomicBool::new(false));
        let told = Arc::clone(&is_over);
        let thread = std::thread::spawn(move || {
            let (mut last, mut longest) = (Instant::now(), Duration::ZERO);
            while !told.load(SeqCst) {
                let is_greeted = is_greeted(smtp);
                // The greeting itself may have taken long: nodes hold their clients while there is no server.
                longest = longest.max(last.elapsed());
                if is_greeted {
                    last = Instant::now();
                }
                std::thread::sleep(VISITS_EVERY);
            }
            longest
        });
        Self { is_over, thread }
    }

    /// The longest time without a greeting.
    ///
    /// # Errors
    /// If its thread has failed.
    pub fn stop(self) -> anyhow::Result<Duration> {
        self.is_over.store(true, SeqCst);
        self.thread.join().map_err(|_| anyhow!("the visitor has failed"))
    }
}

fn is_greeted(smtp: SocketAddr) -> bool {
    let greeting = Talk::open(smtp, CONNECT_PATIENCE).and_then(|mut talk| talk.hear());
    greeting.is_ok_and(|line| line.starts_with("220 "))
}

/// Opens a user's mailbox, and tells how many mails it has.
fn open_mailbox(pop3: SocketAddr, (user, password): (&str, &str)) -> anyhow::Result<(Talk, usize)> {
    let mut talk = Talk::open(pop3, PATIENCE)?;
    talk.hear()?;
    talk.say(&format!("USER {user}"), "+OK")?;
    talk.say(&format!("PASS {password}"), "+OK")?;
    let told = talk.say("STAT", "+OK")?;
    Ok((talk, told.split(' ').nth(1).unwrap_or_default().parse()?))
}

/// How many mails all users have.
///
/// # Errors
/// If the server does not tell.
pub fn count(pop3: SocketAddr) -> anyhow::Result<usize> {
    USERS.into_iter().map(|user| Ok(open_mailbox(pop3, user)?.1)).sum()
}

/// Deletes all mail of all users, and returns how much there was.
///
/// # Errors
/// If the server does not have it.
pub fn empty(pop3: SocketAddr) -> anyhow::Result<usize> {
    let mut deleted = 0;
    for user in USERS {
        let (mut talk, count) = open_mailbox(pop3, user)?;
        // All at once, since each answer would take a while under load.
        let all: String = (1..=count).map(|number| format!("DELE {number}\r\n")).collect();
        talk.stream.write_all(all.as_bytes())?;
        for _ in 0..count {
            ensure!(talk.hear()?.starts_with("+OK"), "a mail can't be deleted");
        }
        talk.say("QUIT", "+OK")?;
        deleted += count;
    }
    Ok(deleted)
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    /// Only the time after a greeting counted, so that clients whom a node held for a while saw no outage.
    #[test]
    fn a_greeting_that_comes_late_is_an_outage() {
        let server = TcpListener::bind("127.0.0.1:0").unwrap();
        let visitor = Visitor::start(server.local_addr().unwrap());
        let late = Duration::from_millis(300);
        let (mut client, _) = server.accept().unwrap();
        std::thread::sleep(late);
        client.write_all(b"220 hello\r\n").unwrap();
        // The next visit comes after the first one was counted.
        drop(server.accept().unwrap());
        assert!(visitor.stop().unwrap() >= late);
    }
}
