//! The options that say how to reach an archive.

use std::collections::BTreeSet;
use std::env;
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use clap::Args;
use sustain_archive::{Bucket, Credentials, Location, Options, Series, SeriesName, all_series};
use sustain_node::config::Config;
use sustain_node::operations::Failure;
use sustain_node::{ArchiveSettings, exit, no_archive};
use sustain_proto::NodeId;
use sustain_proto::human::decode_text;

use crate::output::Output;
use crate::target::Selection;

/// The part of a credentials file that is read.
const CREDENTIALS_BYTES_MAX: u64 = 64 << 10;

#[derive(Debug, Args)]
pub(crate) struct Access {
    /// URL of the S3-compatible server [default: Amazon S3]
    #[arg(long, value_name = "URL")]
    endpoint: Option<String>,

    /// Region of the bucket [default: us-east-1]
    #[arg(long)]
    region: Option<String>,

    /// File with the lines AWS_ACCESS_KEY_ID=... and AWS_SECRET_ACCESS_KEY=..., or `-` for standard input [default:
    /// those environment variables]
    #[arg(long, value_name = "FILE")]
    credentials: Option<PathBuf>,
}

impl Access {
    pub(super) const fn new(
        endpoint: Option<String>,
        region: Option<String>,
        credentials: Option<PathBuf>,
    ) -> Self {
        Self { endpoint, region, credentials }
    }

    /// Whether the options name a server, which may be another than the node's.
    pub(super) const fn names_server(&self) -> bool {
        self.endpoint.is_some()
    }

    /// Combines a bucket or folder with the options.
    pub(crate) fn locate(&self, given: &Path) -> Result<Location, Failure> {
        self.apply(Location { url: url_of(given)?, endpoint: None, region: None, credentials: None })
    }

    /// Overrides the fields of a location that the options name. Its credentials never go to another server.
    pub(super) fn apply(&self, mut location: Location) -> Result<Location, Failure> {
        if self.endpoint.is_some() && self.endpoint != location.endpoint {
            location.endpoint.clone_from(&self.endpoint);
            location.credentials = None;
        }
        location.region = self.region.clone().or(location.region);
        if let Some(path) = &self.credentials {
            location.credentials = Some(read_credentials(path)?);
        } else if location.credentials.is_none() && location.url.starts_with(Location::S3_SCHEME) {
            location.credentials = Some(environment_credentials()?);
        }
        Ok(location)
    }

    /// Opens the given archive, or else the node's.
    pub(super) fn open(&self, given: Option<&Path>, selection: &Selection) -> Result<Bucket, Failure> {
        let location = match given {
            Some(given) => self.locate(given)?,
            None => self.apply(node_settings(selection)?.ok_or_else(no_archive)?.location)?,
        };
        Ok(Bucket::open(&location, Options::default())?)
    }
}

/// Reads the archive settings of the selected node.
pub(super) fn node_settings(selection: &Selection) -> Result<Option<ArchiveSettings>, Failure> {
    let (_, config) = selection.load_config()?;
    ArchiveSettings::load(&config)
}

/// The nodes that a node's configuration lists. There are none on a machine that is no node.
pub(super) fn own_nodes(config: Option<&Config>) -> BTreeSet<NodeId> {
    config.iter().flat_map(|config| &config.nodes).map(|node| node.id).collect()
}

/// The series of an archive.
pub(crate) struct Listing<'a> {
    pub(crate) series: Vec<Series<'a>>,
    /// The directories that cannot be read although the archive answers.
    pub(crate) unreadable: Vec<(SeriesName, Failure)>,
}

/// Reads all series of an archive.
pub(crate) fn read_all(bucket: &Bucket) -> Result<Listing<'_>, Failure> {
    read_some(bucket, |_| true)
}

pub(super) fn read_some(
    bucket: &Bucket,
    is_wanted: impl Fn(&SeriesName) -> bool,
) -> Result<Listing<'_>, Failure> {
    let mut listing = Listing { series: Vec::new(), unreadable: Vec::new() };
    for name in all_series(bucket)?.into_iter().filter(is_wanted) {
        match Series::read(bucket, &name) {
            Ok(series) if series.is_empty() && series.damaged_records.is_empty() => {}
            Ok(series) => listing.series.push(series),
            Err(error) if bucket.check().is_ok() => listing.unreadable.push((name, error.into())),
            Err(error) => return Err(error.into()),
        }
    }
    Ok(listing)
}

/// Warns of each damaged record, and of each snapshot that a listing leaves out and that a time or `-N` skips.
pub(crate) fn warn_of_damage(listing: &Listing<'_>, output: &Output) {
    for (_, failure) in &listing.unreadable {
        output.message(&format!("warning: {}", failure.error));
    }
    for series in &listing.series {
        if let Err(error) = series.check_head() {
            output.message(&format!(
                "warning: {error}, so it is unknown whether {} was deleted, and its latest snapshot is chosen by time",
                series.name.service
            ));
        }
        for snapshot in series.unreadable_snapshots() {
            output.message(&format!(
                "warning: snapshot {} of {} cannot be listed or recovered, because its manifest is damaged",
                snapshot.short(),
                series.name.service
            ));
        }
    }
}

/// Whether an argument begins with a scheme, even a mistyped one such as `s3:bucket`, and so is no local path.
pub(crate) fn is_url(given: &Path) -> bool {
    let text = given.to_string_lossy();
    let has_scheme = text.split_once(':').is_some_and(|(scheme, _)| !scheme.contains('/'));
    has_scheme && !given.exists()
}

/// Makes a folder's path absolute, because the daemon has another working directory.
pub(super) fn url_of(given: &Path) -> Result<String, Failure> {
    let path = if is_url(given) { Some(given.to_owned()) } else { std::path::absolute(given).ok() };
    let url = path.and_then(|path| path.into_os_string().into_string().ok());
    url.ok_or_else(|| Failure::new(exit::USAGE, format!("{} is not a path in UTF-8", given.display())))
}

fn read_credentials(path: &Path) -> Result<Credentials, Failure> {
    let failed =
        |error: io::Error| Failure::new(exit::FAILURE, format!("cannot read {}: {error}", path.display()));
    let source: Box<dyn Read> = if path == Path::new("-") {
        Box::new(io::stdin())
    } else {
        Box::new(File::open(path).map_err(failed)?)
    };
    let mut bytes = Vec::new();
    source.take(CREDENTIALS_BYTES_MAX).read_to_end(&mut bytes).map_err(failed)?;
    let text = decode_text(&bytes)
        .map_err(|_| Failure::new(exit::USAGE, format!("{} is not text", path.display())))?;
    Ok(Credentials::parse(&text)?)
}

fn environment_credentials() -> Result<Credentials, Failure> {
    let variable = |name: &str| {
        env::var(name).map_err(|_| {
            Failure::new(exit::USAGE, format!("a bucket needs credentials, and {name} is not set"))
                .with_hint("use --credentials FILE; sudo does not pass environment variables on")
        })
    };
    Ok(Credentials { id: variable(Credentials::ID)?, secret: variable(Credentials::SECRET)? })
}
