//! Other programs that transfer the same state: scp and rsync through sshd on loopback, and sendme.

use std::fs;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread::sleep;
use std::time::{Duration, Instant};

use sustain_testkit::process::{Process, output};

use crate::{Options, Outcome};

/// The time allowed for a server to start.
const TIMEOUT: Duration = Duration::from_secs(20);

/// The programs that are available.
pub(crate) struct Others {
    sshd: Option<Sshd>,
    sendme: Option<Sendme>,
}

impl Others {
    /// Starts the servers. One that is missing or fails is skipped, and the reason is printed.
    pub(crate) fn start(options: &Options, scratch: &Path, state: &Path) -> Self {
        let sshd = Sshd::start(&scratch.join("ssh"));
        let sendme = Sendme::start(options, scratch, state);
        Self {
            sshd: sshd.map_err(|error| println!("skipped: scp and rsync: {error}")).ok(),
            sendme: sendme.map_err(|error| println!("skipped: sendme: {error}")).ok(),
        }
    }

    /// Measures each program once.
    pub(crate) fn round(&self, state: &Path, mut took: impl FnMut(&'static str, Duration)) {
        let mut note = |name, measured: Outcome<Duration>| match measured {
            Ok(time) => took(name, time),
            Err(error) => println!("skipped: {name}: {error}"),
        };
        if let Some(sshd) = &self.sshd {
            note("scp", sshd.get(state, &Sshd::scp));
            note("rsync", sshd.get(state, &Sshd::rsync));
        }
        if let Some(sendme) = &self.sendme {
            note("sendme", sendme.get(state));
        }
    }
}

/// A private sshd with freshly generated keys.
struct Sshd {
    directory: PathBuf,
    port: String,
    _running: Process,
}

impl Sshd {
    fn start(directory: &Path) -> Outcome<Self> {
        fs::create_dir_all(directory)?;
        for name in ["host", "user"] {
            let key = directory.join(name);
            output(Command::new("ssh-keygen").args(["-q", "-t", "ed25519", "-N", "", "-f"]).arg(key))?;
        }
        fs::copy(directory.join("user.pub"), directory.join("authorized"))?;
        let port = TcpListener::bind("127.0.0.1:0")?.local_addr()?.port().to_string();
        let place = |name: &str| directory.join(name).display().to_string();
        let config = format!(
            "ListenAddress 127.0.0.1\nPort {port}\nHostKey {}\nAuthorizedKeysFile {}\nPidFile none\n\
             StrictModes no\nUsePAM no\nPasswordAuthentication no\nPermitRootLogin yes\n\
             Subsystem sftp internal-sftp\n",
            place("host"),
            place("authorized")
        );
        fs::write(directory.join("config"), config)?;
        // sshd's privilege separation directory, which its service unit normally creates.
        let _ = fs::create_dir_all("/run/sshd");
        let mut command = Command::new("/usr/sbin/sshd");
        command.args(["-D", "-e", "-f"]).arg(directory.join("config"));
        let running = Process::start_logged(&mut command, &directory.join("log"))?;
        let sshd = Self { directory: directory.to_owned(), port, _running: running };
        let until = Instant::now() + TIMEOUT;
        while output(Command::new("ssh").args(sshd.options()).args(["127.0.0.1", "true"])).is_err() {
            if Instant::now() > until {
                return Err(fs::read_to_string(directory.join("log"))?.into());
            }
            sleep(Duration::from_millis(100));
        }
        Ok(sshd)
    }

    fn options(&self) -> Vec<String> {
        let key = self.directory.join("user").display().to_string();
        let known = format!("UserKnownHostsFile={}", self.directory.join("known").display());
        let port = format!("Port={}", self.port);
        ["-q", "-i", &key, "-o", &known, "-o", "StrictHostKeyChecking=no", "-o", &port]
            .map(str::to_owned)
            .into()
    }

    fn get(&self, state: &Path, run: &dyn Fn(&Self, &Path, &Path) -> Outcome<String>) -> Outcome<Duration> {
        let to = self.directory.join("got");
        let started = Instant::now();
        run(self, state, &to)?;
        let took = started.elapsed();
        let same = fs::metadata(&to)?.len() == fs::metadata(state)?.len();
        fs::remove_file(&to)?;
        if same { Ok(took) } else { Err("the file was truncated".into()) }
    }

    fn scp(&self, state: &Path, to: &Path) -> Outcome<String> {
        let from = format!("127.0.0.1:{}", state.display());
        Ok(output(Command::new("scp").args(self.options()).arg(from).arg(to))?)
    }

    fn rsync(&self, state: &Path, to: &Path) -> Outcome<String> {
        let from = format!("127.0.0.1:{}", state.display());
        let shell = format!("ssh {}", self.options().join(" "));
        Ok(output(Command::new("rsync").args(["--whole-file", "-e", &shell]).arg(from).arg(to))?)
    }
}

/// A sendme process that offers the state.
struct Sendme {
    program: PathBuf,
    ticket: String,
    directory: PathBuf,
    _running: Process,
}

impl Sendme {
    fn start(options: &Options, scratch: &Path, state: &Path) -> Outcome<Self> {
        if !options.sendme.exists() {
            return Err(format!("{} is missing", options.sendme.display()).into());
        }
        let program = fs::canonicalize(&options.sendme)?;
        let directory = scratch.join("sendme");
        let sender = directory.join("sender");
        fs::create_dir_all(&sender)?;
        let log = directory.join("log");
        let alone = ["--no-progress", "--relay", "disabled", "--ticket-type", "addresses"];
        let mut command = Command::new(&program);
        command.arg("send").args(alone).arg(state).current_dir(&sender);
        let running = Process::start_logged(&mut command, &log)?;
        let until = Instant::now() + TIMEOUT;
        loop {
            let text = fs::read_to_string(&log)?;
            if let Some(ticket) = text.split_whitespace().find(|word| word.starts_with("blob")) {
                let ticket = ticket.to_owned();
                return Ok(Self { program, ticket, directory, _running: running });
            }
            if Instant::now() > until {
                return Err(format!("no ticket was printed: {text}").into());
            }
            sleep(Duration::from_millis(100));
        }
    }

    fn get(&self, state: &Path) -> Outcome<Duration> {
        let receiver = self.directory.join("receiver");
        let _ = fs::remove_dir_all(&receiver);
        fs::create_dir_all(&receiver)?;
        let started = Instant::now();
        let mut command = Command::new(&self.program);
        command
            .args(["receive", "--no-progress", "--relay", "disabled", &self.ticket])
            .current_dir(&receiver);
        output(&mut command)?;
        let took = started.elapsed();
        let name = state.file_name().ok_or("the state has no name")?;
        let same = fs::metadata(receiver.join(name))?.len() == fs::metadata(state)?.len();
        fs::remove_dir_all(&receiver)?;
        if same { Ok(took) } else { Err("the file was truncated".into()) }
    }
}
