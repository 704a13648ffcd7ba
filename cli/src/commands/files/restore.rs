//! `snapctl restore`: puts a file, a directory or a volume of a snapshot back into the running service.

use std::io::{self, BufWriter, Write};
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use clap::Args;
use clap::builder::{OsStringValueParser, TypedValueParser};
use serde::Serialize;
use sustain_inspect::{FileError, FileSystem, Packed, Packing, measure, pack, summarize};
use sustain_node::operations::Failure;
use sustain_node::upkeep::PinCall;
use sustain_node::{exit, routes};
use sustain_proto::human::{counted, escaped, quoted};
use sustain_proto::{PinName, ServiceName};

use super::docker::PlaceArgs;
use super::history::{History, Past, if_present};
use super::opened::exit_code;
use super::report::{self, Origin, Reported};
use super::source::{Location, SourceArgs, parse_location};
use super::upload::utf8;
use crate::commands::archive::source::ArchiveSource;
use crate::compose::room::Room;
use crate::compose::stage::Stager;
use crate::confirm::Confirm;
use crate::exit_codes::EXIT_CODES;
use crate::host::COPY_TIMEOUT;
use crate::interrupt::Interrupt;
use crate::output::Output;
use crate::session::Guest;
use crate::target::Selection;
use crate::text;
use crate::upload::Size;

const SCRIPT: &str = include_str!("restore.sh");

/// Runs the script `$0` in a session of its own, so that an interruption cannot leave containers stopped.
const DETACHED: &str = r#"setsid /bin/sh -c "$0" restore "$@" & wait $!"#;

const EXAMINE_TIMEOUT: Duration = Duration::from_secs(120);

/// The size of the parts in which the archive is passed to the upload.
const PART_BYTES: usize = 1 << 20;

/// What each file may take beyond its size, and the space that is left to the guest's programs.
const BLOCK_BYTES: u64 = 4 << 10;
const RESERVE_BYTES: u64 = 64 << 20;

/// Put a file, a directory or a volume of a snapshot back into the running service
///
/// Without a snapshot, it brings back the last version of something that was deleted. With one, it also replaces what
/// is there: a directory loses what was added since, and the containers that use it are stopped for that moment. The
/// present state is pinned first. Owners, modes, times, links and attributes are restored.
///
/// Example: snapctl restore cal:/data/collections/anna/dentist.ics
///
/// Example: snapctl restore 'git@2h ago' --volume database
#[derive(Debug, Args)]
#[command(after_help = EXIT_CODES)]
pub(crate) struct RestoreArgs {
    /// Service, the snapshot as in `snapctl ls`, and the path as a container or the guest sees it
    #[arg(value_name = "SERVICE[@WHEN]:/PATH", value_parser = OsStringValueParser::new().try_map(parse_location))]
    location: Location,

    #[command(flatten)]
    place: PlaceArgs,

    #[command(flatten)]
    confirm: Confirm,

    #[command(flatten)]
    archive: ArchiveSource,
}

#[derive(Serialize)]
struct Report {
    #[serde(flatten)]
    origin: Origin,
    /// The path in the guest.
    path: String,
    files: u64,
    data_bytes: u64,
    /// The pin of the state before the restore.
    pinned: PinName,
    /// The containers that were stopped and started again.
    restarted: Vec<String>,
    warnings: Vec<Reported>,
    warning_count: u64,
    seconds: f64,
}

/// What the guest has at a path now.
enum Present {
    /// Nothing, and this many directories above it are missing too.
    Absent(usize),
    File,
    Directory,
}

/// A restore of one of the guest's paths.
struct Restore {
    stager: Stager,
    path: PathBuf,
    /// The path itself, or the outermost directory above it that the guest lacks.
    top: PathBuf,
    /// The guest's own path for `top`. It differs if the guest's root is not on its disk.
    place: String,
    present: Present,
    users: Vec<String>,
    mark: String,
}

impl Restore {
    fn examine(stager: Stager, path: PathBuf) -> Result<Self, Failure> {
        if path.parent().is_none() {
            return Err(Failure::new(exit::USAGE, "the top directory cannot be replaced in a running guest")
                .with_hint("`snapctl rollback` returns the whole service to a snapshot"));
        }
        let mark = format!("{:016x}", rand::random::<u64>());
        let command = ["/bin/sh", "-c", SCRIPT, "restore", "examine", utf8(&path)?, &mark];
        let answer = stager.insist(|| stager.ask(&command, EXAMINE_TIMEOUT, &mut |_| Ok(())))?;
        let mut words = answer.split_whitespace();
        let present = match (words.next(), words.next().and_then(|count| count.parse().ok())) {
            (Some("absent"), Some(missing)) => Present::Absent(missing),
            (Some("file"), _) => Present::File,
            (Some("directory"), _) => Present::Directory,
            _ => return Err(Failure::new(exit::FAILURE, "cannot read the guest's answer")),
        };
        let missing = if let Present::Absent(missing) = present { missing } else { 0 };
        let top = path.ancestors().nth(missing).unwrap_or(&path).to_owned();
        let place = format!("{}{}", words.next().unwrap_or_default(), utf8(&top)?);
        Ok(Self { stager, path, top, place, present, users: words.map(str::to_owned).collect(), mark })
    }

    /// Sends the files to a place beside their destination.
    fn upload(
        &mut self,
        files: &FileSystem<'_>,
        origin: &Origin,
        output: &Output,
    ) -> Result<Packed, Failure> {
        let Self { stager, path, top, place, mark, .. } = self;
        let packing = Packing { path, top, is_exact: stager.has_gnu_tar() };
        let failed = |error: FileError| report::failure(packing.path, &error, origin);
        let packed = measure(files, packing).map_err(failed)?;
        if packed.problems.count > 0 {
            report::remarks(&packed.problems, "error", output);
            return Err(Failure::new(
                exit::CORRUPT,
                "this snapshot does not have all of it, so nothing was changed",
            )
            .with_hint("choose another snapshot, or take what is readable with `snapctl cp`"));
        }
        let mut room = stager.room(place, "").unwrap_or(Room::UNKNOWN);
        let needed_bytes = packed.data_bytes + packed.files * BLOCK_BYTES + RESERVE_BYTES;
        room.take(Size { bytes: needed_bytes, files: packed.files }).map_err(|failure| Failure {
            error: format!("cannot restore beside the present version: {}", failure.error),
            ..failure
        })?;
        let format = if packing.is_exact { "gnu" } else { "any" };
        let command = ["/bin/sh", "-c", SCRIPT, "restore", "unpack", utf8(packing.top)?, mark, format];
        let (reader, writer) = io::pipe().map_err(|error| failed(error.into()))?;
        let bytes = packed.bytes;
        let (written, sent) = std::thread::scope(|scope| {
            let sending =
                scope.spawn(move || stager.send_from(&command, "the files", Box::new(reader), bytes));
            let mut writer = BufWriter::with_capacity(PART_BYTES, writer);
            let written = pack(files, packing, &mut writer).and_then(|it| Ok(writer.flush().map(|()| it)?));
            drop(writer);
            (written, sending.join())
        });
        let sent = sent.unwrap_or_else(|_| Err(Failure::new(exit::FAILURE, "the upload has failed")));
        // An error in reading explains that of the upload, and the reverse holds for an error in writing.
        match written {
            Err(error) if !matches!(error, FileError::Write(_)) => return Err(failed(error)),
            Ok(written) => drop(report::remarks(&written.problems, "error", output)),
            Err(_) => {}
        }
        for warning in sent?.warnings {
            output.message(&format!("warning: {}", escaped(&warning)));
        }
        Ok(packed)
    }

    /// Pins the present state, and fails if the pin may lack what is about to be replaced.
    fn pin(&self) -> Result<PinName, Failure> {
        let Guest { client, service, .. } = &self.stager.guest;
        let name = format!("before-restore-{}", self.mark.get(..8).unwrap_or_default());
        let name = PinName::new(name).map_err(|error| Failure::new(exit::FAILURE, error.to_string()))?;
        self.stager.host.say(&format!("pinning the present state as {name}"));
        let call = PinCall { snapshot: format!("{service}@latest"), name: Some(name.clone()) };
        let pinned = client.post(routes::PIN.untyped(), &call)?;
        if pinned["current"] != true && !matches!(self.present, Present::Absent(_)) {
            let why = pinned["warnings"][0].as_str().unwrap_or_default();
            return Err(Failure::new(
                exit::BUSY,
                format!("nothing was changed, because the pin is not current: {why}"),
            )
            .with_hint(format!(
                "run `snapctl unpin {name}`, and try again when `snapctl status` has no problem"
            )));
        }
        Ok(name)
    }

    fn replace(&self) -> Result<(), Failure> {
        if !self.users.is_empty() {
            self.stager
                .host
                .say(&format!("stopping {} for the replacement", escaped(&self.users.join(", "))));
        }
        let existing = if matches!(self.present, Present::Absent(_)) { "keep" } else { "replace" };
        let command = ["/bin/sh", "-c", DETACHED, SCRIPT, "replace", utf8(&self.top)?, &self.mark, existing];
        self.stager.ask(&command, COPY_TIMEOUT, &mut |_| Ok(())).map(drop)
    }

    /// Removes an upload that has not been used, also after Ctrl-C or a failover.
    fn clean(&mut self, output: &Output) -> Result<(), Failure> {
        self.stager.guest.interrupt = Interrupt::default();
        let command = ["/bin/sh", "-c", DETACHED, SCRIPT, "clean", utf8(&self.top)?, &self.mark];
        if let Err(failure) = self.stager.insist(|| self.stager.ask(&command, COPY_TIMEOUT, &mut |_| Ok(())))
        {
            output.message(&format!(
                "warning: the guest may keep .sustain-restore-{}: {}",
                self.mark, failure.error
            ));
        }
        Ok(())
    }
}

impl RestoreArgs {
    /// The path as the user has named it.
    fn named(&self, path: &Path) -> String {
        quoted(self.location.path.as_deref().unwrap_or(path))
    }

    /// Names the newest snapshot that has a path which the guest lacks now, and tells whether a newer one may have it.
    fn last_with(
        &self,
        restore: &Restore,
        selection: &Selection,
        output: &Output,
    ) -> Result<(String, bool), Failure> {
        let service = &restore.stager.guest.service;
        let path = &restore.path;
        let named = self.named(path);
        if !matches!(restore.present, Present::Absent(_)) {
            return Err(Failure::new(exit::USAGE, format!("{named} exists, and no snapshot is named"))
                .with_hint(format!(
                    "`snapctl versions` lists the choices; name one as in '{service}@2h ago'"
                )));
        }
        if self.archive.reads_input() {
            return Err(Failure::new(exit::USAGE, "name a snapshot, or give the recovery file by its path"));
        }
        // The files of a directory may have been deleted before it, or while a snapshot was taken.
        let mut found: Option<(Past, u64)> = None;
        let is_whole = History::of(service, &self.archive, selection, output, |history| {
            history.scan(&|files| if_present(summarize(files, path)), &mut |past, summary| {
                match (found, summary) {
                    (None, None) => {}
                    (None | Some((_, 0)), Some(summary)) => found = Some((past, summary.files)),
                    (Some((_, files)), Some(earlier)) if earlier.files > files => {
                        let earlier = format!("{} had {} files", past.snapshot.short(), earlier.files);
                        output.message(&format!(
                            "warning: the last version has {files}, and snapshot {earlier}"
                        ));
                        return ControlFlow::Break(());
                    }
                    (Some(_), _) => return ControlFlow::Break(()),
                }
                ControlFlow::Continue(())
            })
        })?;
        found.map(|(past, _)| (format!("{service}@{}", past.snapshot), is_whole)).ok_or_else(|| {
            Failure::new(exit::NOT_FOUND, format!("no snapshot has {named}")).with_hint(format!(
                "`snapctl versions {service} --find TEXT` searches by name, and --archive looks further back"
            ))
        })
    }

    fn perform(
        &self,
        restore: &mut Restore,
        files: &FileSystem<'_>,
        origin: Origin,
        output: &Output,
    ) -> Result<Report, Failure> {
        let started = Instant::now();
        if matches!(restore.present, Present::Directory) {
            let what = format!("{} returns to {}", self.named(&restore.path), origin.describe());
            self.confirm.ask(&format!("{what}, and loses what was added since"), output)?;
        }
        let packed = restore.upload(files, &origin, output)?;
        let pinned = restore.pin()?;
        restore.replace().map_err(|failure| {
            failure.with_hint(format!("the path has either version; the state before is pinned as {pinned}"))
        })?;
        Ok(Report {
            origin,
            path: restore.path.display().to_string(),
            files: packed.files,
            data_bytes: packed.data_bytes,
            pinned,
            restarted: restore.users.clone(),
            warnings: report::remarks(&packed.warnings, "warning", output),
            warning_count: packed.warnings.count,
            seconds: started.elapsed().as_secs_f64(),
        })
    }

    fn describe(&self, report: &Report, has_replaced: bool) -> String {
        let Report { origin, pinned, .. } = report;
        let size =
            format!("{} in {}", text::bytes(report.data_bytes), counted(report.files, "entry", "entries"));
        let mut text =
            format!("restored {} from {}: {size}", self.named(Path::new(&report.path)), origin.describe());
        if has_replaced {
            let path =
                self.location.path.as_ref().map(|path| format!(":{}", quoted(path))).unwrap_or_default();
            let options = self.place.to_options();
            text += &format!("\nto undo this: snapctl restore {}@{pinned}{path}{options}", origin.service);
        }
        text + &format!("\nto free the space of the state before: snapctl unpin {pinned}")
    }
}

pub(crate) fn run(args: &RestoreArgs, selection: &Selection, output: &Output) -> Result<u8, Failure> {
    let snapshot = args.location.snapshot.trim();
    let (service, when) = snapshot.split_once('@').unwrap_or((snapshot, ""));
    let service: ServiceName = service.parse().map_err(|error| {
        Failure::new(exit::USAGE, format!("{} is no service name: {error}", quoted(service)))
    })?;
    let client = selection.client()?;
    // The containers' present mounts say where a path is, whichever snapshot has its contents.
    let docker = History::of(&service, &ArchiveSource::default(), selection, output, |it| it.docker())?;
    let path = docker.resolve(&args.place, args.location.path.as_deref())?;
    let mut restore = Restore::examine(Stager::new(Guest::new(client, service), output)?, path)?;
    let (snapshot, is_certain) = if when.is_empty() {
        args.last_with(&restore, selection, output)?
    } else {
        (snapshot.to_owned(), true)
    };
    let outcome = SourceArgs::of_disk(&snapshot, &args.archive)?
        .read(selection, output, |files, origin| args.perform(&mut restore, files, origin, output));
    let has_replaced = !matches!(restore.present, Present::Absent(_));
    if outcome.is_err() {
        restore.clean(output)?;
    }
    let report = outcome?;
    output.result(&report, |report| args.describe(report, has_replaced))?;
    Ok(exit_code(report.origin.current && is_certain))
}
