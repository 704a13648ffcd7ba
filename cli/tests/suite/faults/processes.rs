//! Freezes a daemon together with its descendants, as suspending its machine would, or kills one of those.

use std::fs;

use rustix::process::{Pid, Signal, kill_process};

/// Stopped processes. Dropping this resumes them.
pub(super) struct Frozen(Vec<Pid>);

impl Frozen {
    pub(super) fn new(daemon: Pid) -> Self {
        kill_process(daemon, Signal::STOP).unwrap();
        let (mut stopped, mut parents) = (vec![daemon], vec![daemon]);
        while !parents.is_empty() {
            parents = running_children(&parents);
            // A child may have exited since it was listed.
            parents.retain(|child| kill_process(*child, Signal::STOP).is_ok());
            stopped.extend(&parents);
        }
        Self(stopped)
    }
}

impl Drop for Frozen {
    fn drop(&mut self) {
        for process in self.0.iter().rev() {
            let _ = kill_process(*process, Signal::CONT);
        }
    }
}

/// Kills the disk servers of a daemon, and returns their number.
pub(crate) fn kill_disk_servers(daemon: Pid) -> usize {
    let serves = |child: &Pid| {
        let line = fs::read(format!("/proc/{}/cmdline", child.as_raw_nonzero())).unwrap_or_default();
        line.split(|byte| *byte == 0).any(|word| word == b"disk-server")
    };
    let servers = running_children(&[daemon]).into_iter().filter(serves);
    servers.filter(|server| kill_process(*server, Signal::KILL).is_ok()).count()
}

/// Omits processes that the daemon has stopped itself: they must stay stopped after the freeze.
fn running_children(parents: &[Pid]) -> Vec<Pid> {
    let pid = |text: &str| Pid::from_raw(text.parse().ok()?);
    let child = |entry: fs::DirEntry| {
        let process = pid(entry.file_name().to_str()?)?;
        let stat = fs::read_to_string(entry.path().join("stat")).ok()?;
        let mut fields = stat.rsplit_once(") ")?.1.split(' ');
        (fields.next()? != "T" && parents.contains(&pid(fields.next()?)?)).then_some(process)
    };
    fs::read_dir("/proc").unwrap().flatten().filter_map(child).collect()
}
