//! The mail guest, its load generator, and its clients.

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
use sustain_testkit::process::Process;

/// With one CPU, the emulated guest reaches only a third of the paper's load.
pub const CPUS: u32 = 2;
/// The guest's memory.
pub const MEMORY_MIB: u64 = 384;
/// The guest's users and their passwords.
pub const USERS: [(&str, &str); 2] = [("user1", "secret1"), ("user2", "secret2")];

/// Under emulation on an idle machine, the guest boots in 25 to 50 s.
const BOOT_TIMEOUT: Duration = Duration::from_secs(600);
/// With the paper's method, a response may have to wait for a whole snapshot.
const TIMEOUT: Duration = Duration::from_secs(120);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The directory built by `make guest-mail`.
#[derive(Debug, Clone)]
pub struct MailGuest(pub PathBuf);

impl MailGuest {
    /// The path of one of its files.
    ///
    /// # Errors
    /// If the file is missing.
    pub fn file(&self, name: &str) -> anyhow::Result<PathBuf> {
        let path = self.0.join(name);
        path.canonicalize().with_context(|| format!("{} is missing: `make guest-mail`", path.display()))
    }
}

/// A running postal, the load generator that the paper uses. It is killed on drop.
#[derive(Debug)]
pub struct Load {
    is_over: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Load {
    /// Starts sending messages of up to 10 KB of random text at the given rate.
    ///
    /// # Errors
    /// If postal is not installed.
    pub fn start(
        mut postal: Command,
        smtp: SocketAddr,
        messages_per_minute: u32,
        scratch: &Path,
    ) -> anyhow::Result<Self> {
        let users: String = USERS.iter().map(|(user, _)| format!("{user}@mail.test\n")).collect();
        std::fs::write(scratch.join("users"), users)?;
        postal.args(["-m", "10", "-t", "5", "-c", "3", "-r", &messages_per_minute.to_string()]);
        postal.arg(format!("[{}]{}", smtp.ip(), smtp.port())).arg("users");
        // postal writes its own log into its working directory.
        let log = File::create(scratch.join("postal.out"))?;
        postal.current_dir(scratch).stdin(Stdio::null()).stderr(log.try_clone()?).stdout(log);
        let mut process = Process::start(&mut postal)?;
        let is_over = Arc::new(AtomicBool::new(false));
        let shared = Arc::clone(&is_over);
        let keep = move || {
            while !shared.load(SeqCst) {
                std::thread::sleep(POLL_INTERVAL);
                // postal exits if the server fails during a session.
                if process.has_exited() {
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

/// A connection with a line-based protocol.
struct Session {
    stream: TcpStream,
    lines: BufReader<TcpStream>,
}

impl Session {
    fn open(address: SocketAddr, timeout: Duration) -> anyhow::Result<Self> {
        let stream = TcpStream::connect_timeout(&address, CONNECT_TIMEOUT)?;
        stream.set_read_timeout(Some(timeout))?;
        let lines = BufReader::new(stream.try_clone()?);
        Ok(Self { stream, lines })
    }

    fn read_line(&mut self) -> anyhow::Result<String> {
        let mut line = String::new();
        ensure!(self.lines.read_line(&mut line)? > 0, "the connection was closed");
        Ok(line.trim_end().to_owned())
    }

    /// Sends a command and expects a response with the given prefix.
    fn request(&mut self, text: &str, prefix: &str) -> anyhow::Result<String> {
        write!(self.stream, "{text}\r\n")?;
        let line = self.read_line()?;
        ensure!(line.starts_with(prefix), "unexpected response to {text}: {line}");
        Ok(line)
    }
}

/// Waits for the SMTP greeting.
///
/// # Errors
/// On timeout.
pub fn wait_for_banner(smtp: SocketAddr) -> anyhow::Result<()> {
    let deadline = Instant::now() + BOOT_TIMEOUT;
    while Instant::now() < deadline {
        if is_greeted(smtp) {
            return Ok(());
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    bail!("no mail server started at {smtp}")
}

/// Sends messages of the given size, and returns when all are accepted.
///
/// # Errors
/// If one is not accepted.
pub fn send(smtp: SocketAddr, mails: u64, kib: u64, name: &str) -> anyhow::Result<()> {
    let mut session = Session::open(smtp, TIMEOUT)?;
    session.read_line()?;
    session.request("HELO experiment", "250")?;
    // Each line has 64 bytes.
    let line = format!("{}\r\n", "some text of a mail, ".repeat(3).trim_end());
    let text = line.repeat((kib << 10) as usize / line.len());
    for number in 0..mails {
        session.request("MAIL FROM:<sender@example.org>", "250")?;
        session.request(&format!("RCPT TO:<{}@mail.test>", USERS[0].0), "250")?;
        session.request("DATA", "354")?;
        session.request(&format!("Message-ID: <{name}-{number}@example.org>\r\n\r\n{text}."), "250")?;
    }
    session.request("QUIT", "221")?;
    Ok(())
}

/// Polls for the SMTP greeting and records the longest time without one.
#[derive(Debug)]
pub struct OutageMonitor {
    is_over: Arc<AtomicBool>,
    thread: JoinHandle<Duration>,
}

impl OutageMonitor {
    /// Starts polling, in the calling thread's network namespace.
    #[must_use]
    pub fn start(smtp: SocketAddr) -> Self {
        let is_over = Arc::new(AtomicBool::new(false));
        let shared = Arc::clone(&is_over);
        let thread = std::thread::spawn(move || {
            let (mut last, mut longest) = (Instant::now(), Duration::ZERO);
            while !shared.load(SeqCst) {
                let is_greeted = is_greeted(smtp);
                // The greeting itself may have been slow, because nodes hold clients while there is no primary.
                longest = longest.max(last.elapsed());
                if is_greeted {
                    last = Instant::now();
                }
                std::thread::sleep(POLL_INTERVAL);
            }
            longest
        });
        Self { is_over, thread }
    }

    /// Stops, and returns the longest time without a greeting.
    ///
    /// # Errors
    /// If the polling thread panicked.
    pub fn stop(self) -> anyhow::Result<Duration> {
        self.is_over.store(true, SeqCst);
        self.thread.join().map_err(|_| anyhow!("the outage monitor panicked"))
    }
}

fn is_greeted(smtp: SocketAddr) -> bool {
    let greeting = Session::open(smtp, CONNECT_TIMEOUT).and_then(|mut session| session.read_line());
    greeting.is_ok_and(|line| line.starts_with("220 "))
}

/// Opens a user's mailbox. Also returns its number of messages.
fn open_mailbox(pop3: SocketAddr, (user, password): (&str, &str)) -> anyhow::Result<(Session, usize)> {
    let mut session = Session::open(pop3, TIMEOUT)?;
    session.read_line()?;
    session.request(&format!("USER {user}"), "+OK")?;
    session.request(&format!("PASS {password}"), "+OK")?;
    let stat = session.request("STAT", "+OK")?;
    Ok((session, stat.split(' ').nth(1).unwrap_or_default().parse()?))
}

/// The total number of messages of all users.
///
/// # Errors
/// If a POP3 request fails.
pub fn count(pop3: SocketAddr) -> anyhow::Result<usize> {
    USERS.into_iter().map(|user| Ok(open_mailbox(pop3, user)?.1)).sum()
}

/// Deletes all messages of all users, and returns their number.
///
/// # Errors
/// If a POP3 request fails.
pub fn empty(pop3: SocketAddr) -> anyhow::Result<usize> {
    let mut deleted = 0;
    for user in USERS {
        let (mut session, count) = open_mailbox(pop3, user)?;
        // Pipeline the commands, because round trips are slow under load.
        let all: String = (1..=count).map(|number| format!("DELE {number}\r\n")).collect();
        session.stream.write_all(all.as_bytes())?;
        for _ in 0..count {
            ensure!(session.read_line()?.starts_with("+OK"), "cannot delete a message");
        }
        session.request("QUIT", "+OK")?;
        deleted += count;
    }
    Ok(deleted)
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    /// Regression: only the time after a greeting was counted, so clients that a node held saw no outage.
    #[test]
    fn a_late_greeting_counts_as_an_outage() {
        let server = TcpListener::bind("127.0.0.1:0").unwrap();
        let monitor = OutageMonitor::start(server.local_addr().unwrap());
        let late = Duration::from_millis(300);
        let (mut client, _) = server.accept().unwrap();
        std::thread::sleep(late);
        client.write_all(b"220 hello\r\n").unwrap();
        // The second connection shows that the first has been counted.
        drop(server.accept().unwrap());
        assert!(monitor.stop().unwrap() >= late);
    }
}
