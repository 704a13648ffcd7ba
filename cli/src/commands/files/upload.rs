//! The direction of `snapctl cp` that copies this machine's files into a running service.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::Instant;

use serde::Serialize;
use sustain_node::internal::exit;
use sustain_node::operations::Failure;
use sustain_proto::ServiceName;
use sustain_proto::human::quoted_path;

use crate::compose::host::cannot;
use crate::compose::revision::{Content, Part};
use crate::compose::stage::Stager;
use crate::compose::stream::Stream;
use crate::output::Output;
use crate::session::Guest;
use crate::target::Selection;
use crate::{compose, text};

const RECEIVE: &str = include_str!("receive.sh");

pub(super) struct Upload<'a> {
    pub(super) source: &'a Path,
    pub(super) service: ServiceName,
    pub(super) destination: &'a Path,
    pub(super) container: Option<&'a str>,
    pub(super) replaces: bool,
    pub(super) keeps_owners: bool,
}

#[derive(Serialize)]
struct Report<'a> {
    service: &'a ServiceName,
    to: String,
    sent_bytes: u64,
    seconds: f64,
}

fn utf8(path: &Path) -> Result<&str, Failure> {
    path.to_str()
        .ok_or_else(|| Failure::new(exit::USAGE, format!("the path {} is not UTF-8", quoted_path(path))))
}

impl Upload<'_> {
    pub(super) fn run(&self, selection: &Selection, output: &Output) -> Result<u8, Failure> {
        let started = Instant::now();
        let real = self.source.canonicalize().map_err(cannot("read", self.source))?;
        let name = real.file_name().filter(|_| real.is_file() || real.is_dir()).map(Path::new);
        let name = name.ok_or_else(|| {
            Failure::new(
                exit::USAGE,
                format!("{} is neither a file nor a directory below /", quoted_path(&real)),
            )
        })?;
        // The copy of a link's target has the name of the link.
        let given_name = self.source.file_name().map_or(name, Path::new);
        let stager = Stager::new(Guest::new(selection.client()?, self.service.clone()), output)?;
        if self.container.is_some() {
            compose::definition(&stager.guest)?;
        }
        let mark = format!(".sustain-{:016x}", rand::random::<u64>());
        // BusyBox cannot unpack sparse members or extended attributes.
        let mut arguments: Vec<OsString> = vec!["--format=gnu".into()];
        if !self.keeps_owners {
            arguments.extend(["--owner=0".into(), "--group=0".into()]);
        }
        for path in [&real, &stager.host.write(&mark, "")?] {
            let member = PathBuf::from(".").join(path.file_name().unwrap_or_default());
            arguments.extend(["--directory".into(), path.parent().unwrap_or(path).into(), member.into()]);
        }
        let stream = Stream::of_files(&stager.host, arguments)?;
        let sent_bytes = stream.bytes;
        let label = quoted_path(self.source);
        let existing = if self.replaces { "replace" } else { "keep" };
        let mut command =
            vec!["sh", "-c", RECEIVE, "cp", utf8(self.destination)?, utf8(name)?, &mark, existing];
        command.extend([self.container.unwrap_or_default(), utf8(given_name)?]);
        let part = Part { label, content: Content::Stream(stream) };
        let to = stager.send(&command, &part)?;
        let report =
            Report { service: &self.service, to, sent_bytes, seconds: started.elapsed().as_secs_f64() };
        output.result(&report, |report| {
            let to = quoted_path(Path::new(&report.to));
            format!("copied {} to {}:{to} in {}", part.label, report.service, text::seconds(report.seconds))
        })?;
        Ok(exit::SUCCESS)
    }
}
