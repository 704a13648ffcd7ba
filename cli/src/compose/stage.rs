//! Sends a revision to the guest, through the appliance's script `stage`. Every step can be repeated.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, IsTerminal, Read, Seek, SeekFrom};
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use serde::Deserialize;
use sustain_node::admin::access::AccessRequest;
use sustain_node::exit;
use sustain_node::operations::Failure;

use super::appliance::Features;
use super::lines::Lines;
use super::ports::{FORWARDS_FILE, SavedForwards};
use super::record::Record;
use super::resident::{self, Current};
use super::revision::{Content, Part, Revision};
use super::room::Room;
use crate::host::{Host, cannot};
use crate::output::Output;
use crate::progress::Bar;
use crate::session::{Guest, Sink};
use crate::text;

const STAGE: &str = "/usr/lib/sustain/stage";
const APPLY: &str = "/usr/lib/sustain/apply";

/// How often a step is tried while the primary changes, and how long each attempt waits for a primary.
const ATTEMPTS_MAX: u32 = 5;
const PRIMARY_WAIT: Duration = Duration::from_secs(600);
const PRIMARY_POLL: Duration = Duration::from_secs(1);

/// The time allowed for a step that moves no data.
pub(super) const STEP_TIMEOUT: Duration = Duration::from_secs(120);

/// The most that is kept of a step's output, and of the end of its messages.
const OUTPUT_BYTES_MAX: usize = 64 << 20;
const MESSAGE_BYTES_MAX: usize = 4 << 10;

/// The time between two lines about the progress of an upload, where no bar shows it.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(15);

/// Prints the figures for [`Room::parse`], of the nearest directory above `$1`. The directory `$2` counts as free.
const MEASURE_ROOM: &str = r#"until [ -d "$1" ]; do set -- "$(dirname "$1")" "$2"; done
stat -f -c '%S %b %f %c %d' "$1" && { du -sk "$2" 2>/dev/null; echo 0; }"#;

/// What a successful program in the guest has printed.
pub(crate) struct Answer {
    pub(crate) data: String,
    /// Its own warnings, and those of tar, which succeeds although it could not set an attribute.
    pub(crate) warnings: Vec<String>,
}

/// What the guest runs.
#[derive(Deserialize)]
pub(crate) struct Installed {
    /// The version of the appliance.
    pub(crate) system: String,
    /// Whether it can give volumes their data. An earlier appliance would start them empty.
    #[serde(default)]
    imports_volumes: bool,
    /// The guest's IPv4 address, or nothing.
    #[serde(default)]
    pub(crate) address: String,
    #[serde(default)]
    pub(crate) features: Features,
    pub(crate) current: Option<Record>,
    /// The last project to which the forwards were adapted.
    pub(crate) finished: Option<Record>,
}

pub(crate) struct Stager {
    pub(crate) guest: Guest,
    pub(crate) host: Host,
    /// Whether the last program that was sent to the guest has left no exit code.
    is_unanswered: Cell<bool>,
}

impl Stager {
    pub(crate) fn new(guest: Guest, output: &Output) -> Result<Self, Failure> {
        Ok(Self {
            host: Host::new(guest.interrupt.clone(), *output)?,
            guest,
            is_unanswered: Cell::new(false),
        })
    }

    /// Repeats `work` if the primary changes or pauses meanwhile.
    pub(crate) fn insist<T>(&self, mut work: impl FnMut() -> Result<T, Failure>) -> Result<T, Failure> {
        for _ in 1..ATTEMPTS_MAX {
            match work() {
                Err(failure) if self.is_temporary(&failure) => self.wait_for_guest()?,
                outcome => return outcome,
            }
        }
        work()
    }

    fn is_temporary(&self, failure: &Failure) -> bool {
        // The agent also gives no answer while the primary holds the guest back for its voters.
        let is_agent_away =
            self.is_unanswered.take() && failure.exit_code == exit::FAILURE && self.guest.is_powered();
        (failure.exit_code == exit::UNREACHABLE || is_agent_away) && self.guest.client.is_listening()
    }

    fn wait_for_guest(&self) -> Result<(), Failure> {
        self.host.say(&format!("waiting for {} to answer again", self.guest.service));
        let began = Instant::now();
        loop {
            std::thread::sleep(PRIMARY_POLL);
            match self.installed() {
                Err(failure) if self.is_temporary(&failure) && began.elapsed() < PRIMARY_WAIT => {}
                outcome => return outcome.map(drop),
            }
        }
    }

    pub(crate) fn installed(&self) -> Result<Installed, Failure> {
        let answer = self.ask(&[STAGE, "describe"], STEP_TIMEOUT, &mut |_| Ok(()))?;
        serde_json::from_str(&answer).map_err(|error| {
            Failure::new(exit::FAILURE, format!("cannot read the appliance's answer: {error}"))
        })
    }

    /// The room for files at a path of the guest. The contents of the directory `stale` will be removed first.
    pub(crate) fn room(&self, path: &str, stale: &str) -> Result<Room, Failure> {
        let script = format!("({MEASURE_ROOM}) || :");
        self.ask(&["sh", "-c", &script, "room", path, stale], STEP_TIMEOUT, &mut |_| Ok(()))
            .map(|it| Room::parse(&it))
    }

    /// Reads the projects of the current revision.
    pub(crate) fn current(&self) -> Result<Current, Failure> {
        Current::parse(
            &self.insist(|| self.ask(&["sh", "-c", resident::LIST], STEP_TIMEOUT, &mut |_| Ok(())))?,
        )
    }

    /// Whether the guest's tar can unpack holes and attributes.
    pub(crate) fn has_gnu_tar(&self) -> bool {
        self.ask(&["/bin/sh", "-c", "tar --version"], STEP_TIMEOUT, &mut |_| Ok(()))
            .is_ok_and(|it| it.contains("GNU tar"))
    }

    /// Sends the revision's description, and returns the parts that the guest lacks, one on each line.
    fn describe(&self, revision: &Revision) -> Result<String, Failure> {
        self.upload("revision", &revision.name(), &revision.pack_description(&self.host)?)
    }

    /// Whether the guest has the revision with all its parts. A failover or another update can remove them.
    pub(crate) fn has_staged(&self, revision: &Revision) -> Result<bool, Failure> {
        let revisions = self.ask(&["ls", "/data/revisions"], STEP_TIMEOUT, &mut |_| Ok(()))?;
        Ok(revisions.lines().any(|name| name == revision.name()) && self.describe(revision)?.is_empty())
    }

    /// Sends the revision's description, and then the parts that the guest lacks.
    pub(crate) fn stage(&self, revision: &Revision) -> Result<(), Failure> {
        let missing = self.describe(revision)?;
        if !revision.imports.is_empty() && !self.installed()?.imports_volumes {
            return Err(Failure::new(
                exit::FAILURE,
                "this version of sustain-appliance cannot import volumes",
            ));
        }
        let missing: BTreeSet<_> = missing.lines().filter_map(|line| line.split_once(' ')).collect();
        // The volumes come last, so that a mount that changes fails the command early.
        let mut missing = Vec::from_iter(missing);
        missing.sort_by_key(|(_, id)| revision.imports.contains_key(*id));
        for (kind, id) in missing {
            self.upload(kind, id, &revision.part(&self.host, kind, id)?)?;
        }
        Ok(())
    }

    /// Starts the first revision. It needs no transaction, because there is nothing to return to.
    pub(crate) fn start(&self, revision: &Revision, timeout: Duration) -> Result<(), Failure> {
        self.host.say("starting the containers");
        let mut lines = Lines::default();
        let outcome = self.ask(&[APPLY, &revision.name()], timeout, &mut |part| {
            let complete = lines.push(&part.stderr.0, false);
            let complete = String::from_utf8_lossy(&complete);
            for line in
                complete.lines().filter(|line| line.starts_with("waiting for") || line.ends_with(" Started"))
            {
                self.host.say(line.trim());
            }
            Ok(())
        });
        match outcome {
            Err(failure) if failure.exit_code == exit::TIMED_OUT => {
                let revision = format!("SUSTAIN_REVISION=/data/revisions/{}", revision.name());
                let logs =
                    self.ask(&["env", &revision, "compose", "logs", "--tail=10"], STEP_TIMEOUT, &mut |_| {
                        Ok(())
                    });
                let what = format!(
                    "the containers were not healthy within --health-timeout\n{}",
                    logs.unwrap_or_default()
                );
                Err(Failure::new(exit::FAILURE, what))
            }
            outcome => outcome.map(drop),
        }
    }

    /// Records that the forwards match the revision. Returns the guest's warnings, and those about the files that it
    /// has not replaced.
    pub(crate) fn finish(&self, revision: &Revision) -> Result<Vec<String>, Failure> {
        let Answer { data: kept, warnings } =
            self.run(&[STAGE, "finish", &revision.name()], STEP_TIMEOUT, &mut |_| Ok(()))?;
        let warning = |path: &str| {
            let (root, (_, mount)) =
                revision.mounts.iter().rfind(|(root, _)| Path::new(path).starts_with(root))?;
            let mut source = mount.source.clone();
            source.extend(Path::new(path).strip_prefix(root).ok()?);
            let written = format!("the application has written to {}", root.display());
            Some(match source.symlink_metadata() {
                Err(_) => format!("{} was not removed from the guest, because {written}", source.display()),
                Ok(found) if found.is_dir() => format!(
                    "the changes to {} were not applied, because it has another owner, or because {written} and may \
                     keep a database there",
                    source.display()
                ),
                Ok(_) => format!(
                    "the changes to {} were not applied, because it has another owner, or because {written}; \
                     `snapctl cp --force` replaces it",
                    source.display()
                ),
            })
        };
        Ok(kept.lines().filter_map(warning).chain(warnings).collect())
    }

    /// Stores the forwards in the guest, so that the pin of an update has them.
    pub(crate) fn save_forwards(&self, forwards: &SavedForwards) -> Result<(), Failure> {
        let script =
            r#"cat >"$0.new" && [ "$(wc -c <"$0.new")" = "$1" ] && sync && mv "$0.new" "$0" && sync"#;
        let path = self.host.write("forwards.json", &serde_json::json!(forwards).to_string())?;
        let part =
            Part { label: "the present forwards".to_owned(), content: Content::File { path, offset: 0 } };
        self.send(&["/bin/sh", "-c", script, &format!("/data{FORWARDS_FILE}")], &part).map(drop)
    }

    pub(crate) fn ask(
        &self,
        command: &[&str],
        timeout: Duration,
        watch: Sink<'_>,
    ) -> Result<String, Failure> {
        self.run(command, timeout, watch).map(|answer| answer.data)
    }

    fn run(&self, command: &[&str], timeout: Duration, watch: Sink<'_>) -> Result<Answer, Failure> {
        let command = command.iter().map(|word| (*word).to_owned()).collect();
        let timeout_ms = u64::try_from(timeout.as_millis()).ok();
        let start = |session| AccessRequest::Start { session, command, environment: Vec::new(), timeout_ms };
        self.collect(start, Box::new(io::empty()), watch)
    }

    fn upload(&self, kind: &str, id: &str, part: &Part) -> Result<String, Failure> {
        let Answer { data, warnings } = self.send(&[STAGE, kind, id], part)?;
        for warning in warnings {
            self.host.output.message(&format!("warning: {}: {warning}", part.label));
        }
        Ok(data)
    }

    /// Runs a program with the part as its input, and with the part's size as a further argument.
    pub(crate) fn send(&self, command: &[&str], Part { label, content }: &Part) -> Result<Answer, Failure> {
        self.send_input(command, label, Input::open(content, &self.host, Path::new(label))?)
    }

    /// Like [`Self::send`], for an input of this size that can be read only once.
    pub(crate) fn send_from(
        &self,
        command: &[&str],
        label: &str,
        reader: Box<dyn Read + Send>,
        bytes: u64,
    ) -> Result<Answer, Failure> {
        self.send_input(command, label, Input { reader, bytes, state: Arc::default() })
    }

    fn send_input(&self, command: &[&str], label: &str, input: Input) -> Result<Answer, Failure> {
        let input_bytes = input.bytes;
        let state = input.state.clone();
        self.host.say(&format!("uploading {label} ({})", text::bytes(input_bytes)));
        let command =
            command.iter().map(|word| (*word).to_owned()).chain([input_bytes.to_string()]).collect();
        let start = |session| AccessRequest::Upload { session, command, input_bytes };
        let bar = Bar::with_interrupt("uploading", self.host.output.is_json(), self.guest.interrupt.clone());
        let began = Instant::now();
        let mut told = began;
        let mut outcome = self.collect(start, Box::new(input), &mut |_| {
            let bytes = state.read_bytes.load(Ordering::Relaxed);
            bar.show("uploading", bytes, input_bytes);
            if !io::stderr().is_terminal() && told.elapsed() >= PROGRESS_INTERVAL {
                told = Instant::now();
                self.host.say(&describe_progress(bytes, input_bytes, began.elapsed()));
            }
            Ok(())
        });
        bar.finish();
        if let Some(error) = state.error.get() {
            // The fault lies on this machine, so waiting for the guest would not help.
            self.is_unanswered.set(false);
            self.guest.check_interrupt()?;
            outcome = Err(Failure::new(exit::FAILURE, error.clone()));
        }
        outcome.map_err(|failure| Failure {
            error: format!("cannot upload {label}: {}", failure.error),
            ..failure
        })
    }

    /// Runs a program, and returns its output. If it fails, the error is the end of its messages.
    fn collect(
        &self,
        start: impl FnOnce(u64) -> AccessRequest,
        input: Box<dyn Read + Send>,
        watch: Sink<'_>,
    ) -> Result<Answer, Failure> {
        self.guest.check_interrupt()?;
        let mut data = Vec::new();
        let mut messages = Vec::new();
        let outcome = self.guest.run(start, input, &mut |part| {
            data.extend_from_slice(&part.stdout.0);
            data.truncate(OUTPUT_BYTES_MAX);
            messages.extend_from_slice(&part.stderr.0);
            messages.drain(..messages.len().saturating_sub(MESSAGE_BYTES_MAX));
            watch(part)
        });
        self.is_unanswered.set(outcome.is_err());
        let code = outcome?;
        if code != 0 {
            let what = format!("the guest reports exit code {code}:\n{}", String::from_utf8_lossy(&messages));
            return Err(Failure::new(exit::FAILURE, what));
        }
        let messages = String::from_utf8_lossy(&messages);
        let of_tar = messages.lines().filter(|line| line.starts_with("tar: ") && !line.contains("leading"));
        let own = messages.lines().filter_map(|line| line.strip_prefix("warning: "));
        let warnings = of_tar.chain(own).map(str::to_owned).collect();
        Ok(Answer { data: String::from_utf8_lossy(&data).into_owned(), warnings })
    }
}

fn describe_progress(bytes: u64, bytes_total: u64, elapsed: Duration) -> String {
    if bytes >= bytes_total {
        return "  waiting until the guest has stored the last part".to_owned();
    }
    let rate = (bytes as f64 / elapsed.as_secs_f64()).max(1.0);
    let left = text::seconds((bytes_total - bytes) as f64 / rate);
    format!(
        "  {} of {}, {}/s, {left} left",
        text::bytes(bytes),
        text::bytes(bytes_total),
        text::bytes(rate as u64)
    )
}

/// The input of an upload, which another thread reads.
struct Input {
    reader: Box<dyn Read + Send>,
    bytes: u64,
    state: Arc<InputState>,
}

#[derive(Default)]
struct InputState {
    read_bytes: AtomicU64,
    error: OnceLock<String>,
}

impl Input {
    fn open(content: &Content, host: &Host, label: &Path) -> Result<Self, Failure> {
        let state = Arc::default();
        let unreadable = cannot("read", label);
        let stream = match content {
            Content::File { path, offset } => {
                let mut file = File::open(path).map_err(&unreadable)?;
                let bytes = file.metadata().map_err(&unreadable)?.len().saturating_sub(*offset);
                file.seek(SeekFrom::Start(*offset)).map_err(&unreadable)?;
                return Ok(Self { reader: Box::new(file), bytes, state });
            }
            Content::Stream(stream) => stream.clone(),
            Content::Parcel(parcel) => parcel.renewed(host)?.watched(),
        };
        Ok(Self { reader: Box::new(stream.open(host).map_err(unreadable)?), bytes: stream.bytes, state })
    }
}

impl Read for Input {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.reader.read(buffer).inspect_err(|error| {
            self.state.error.get_or_init(|| error.to_string());
        })?;
        self.state.read_bytes.fetch_add(count as u64, Ordering::Relaxed);
        Ok(count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_description_of_the_appliance_is_frozen() {
        let description = serde_json::json!({
            "address": "192.0.2.1", "current": null, "finished": null, "imports_volumes": true, "system": "1",
        });
        let frozen = crate::frozen::samples("appliance-description", &[description.to_string().into_bytes()]);
        let installed: Installed = serde_json::from_slice(&frozen[0]).unwrap();
        assert!(installed.imports_volumes);
        assert_eq!(installed.address, "192.0.2.1");
    }

    #[test]
    fn the_words_for_features_are_frozen() {
        let description = serde_json::json!({
            "current": null, "features": "lan exact-files shares", "finished": null, "system": "1",
        });
        let frozen =
            crate::frozen::samples("appliance-description-8", &[description.to_string().into_bytes()]);
        let installed: Installed = serde_json::from_slice(&frozen[0]).unwrap();
        assert!(installed.features.has_exact_files());
    }
}
