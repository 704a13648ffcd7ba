//! The options with which a command reads a snapshot from an archive, without downloading all of it.

use std::path::PathBuf;
use std::sync::Arc;

use clap::{ArgGroup, Args};
use sustain_archive::{Bucket, SeriesName};
use sustain_base::error_chain;
use sustain_node::operations::{self, Failure};
use sustain_node::{exit, read_archived};
use sustain_proto::ServiceName;
use sustain_store::ClusterKeys;
use tempfile::TempDir;

use super::access::{Access, read_some, warn_of_damage};
use super::choice::{Catalog, scratch_directory};
use crate::commands::files::history::{Opener, Past};
use crate::commands::recover::read_recovery_file;
use crate::output::Output;
use crate::snapshot_name;
use crate::target::{Selection, Target};

#[derive(Debug, Clone, Default, Args)]
#[command(group = ArgGroup::new("archived").args(["archive", "from"]))]
pub(crate) struct ArchiveSource {
    /// Read the snapshot from this node's archive
    #[arg(long)]
    archive: bool,

    /// Read the snapshot from this archive: `s3://BUCKET/PREFIX` or a folder
    #[arg(long, value_name = "LOCATION")]
    from: Option<PathBuf>,

    /// Decrypt with this recovery file, or `-` for standard input [default: this node's keys]
    #[arg(long, value_name = "FILE", requires = "archived")]
    recovery_file: Option<PathBuf>,

    /// URL of the S3-compatible server [default: Amazon S3]
    #[arg(long, value_name = "URL", requires = "archived")]
    endpoint: Option<String>,

    /// Region of the bucket [default: us-east-1]
    #[arg(long, value_name = "REGION", requires = "archived")]
    bucket_region: Option<String>,

    /// File with an access key that may list and read, as for `snapctl archive set`
    #[arg(long, value_name = "FILE", requires = "archived")]
    credentials: Option<PathBuf>,
}

/// The place from which a command reads a snapshot, and the snapshot's name there.
pub(crate) struct Located {
    pub(crate) target: Target,
    pub(crate) service: ServiceName,
    pub(crate) snapshot: String,
    /// The directory of the store through which an archive is read.
    pub(crate) scratch: Option<TempDir>,
}

impl ArchiveSource {
    pub(crate) const fn is_given(&self) -> bool {
        self.archive || self.from.is_some()
    }

    /// Finds a snapshot in the archive that the options name, or else in the selected store or node.
    pub(crate) fn locate(
        &self,
        name: &str,
        selection: &Selection,
        output: &Output,
    ) -> Result<Located, Failure> {
        if !self.is_given() {
            let (service, snapshot) = snapshot_name::with_service(selection, name)?;
            return Ok(Located {
                target: selection.running_target(output)?,
                service,
                snapshot,
                scratch: None,
            });
        }
        let keys = self.keys(selection)?;
        let bucket = self.bucket(selection)?;
        let service = name.split_once('@').map(|(service, _)| service.trim());
        let is_wanted =
            |series: &SeriesName| service.is_none_or(|service| series.service.as_str() == service);
        let listing = read_some(&bucket, is_wanted)?;
        warn_of_damage(&listing, output);
        let choice = Catalog::new(&listing.series, &keys)?.resolve(name.trim(), output)?;
        let scratch = scratch_directory()?;
        let store = read_archived(scratch.path(), &keys, &bucket, choice.series, choice.snapshot)?;
        Ok(Located {
            target: Target::Store(store),
            service: choice.series.name.service.clone(),
            snapshot: choice.snapshot.to_string(),
            scratch: Some(scratch),
        })
    }

    /// Passes the archived snapshots of a service to `work`, with the way to open them.
    pub(crate) fn with_snapshots<T>(
        &self,
        service: &ServiceName,
        selection: &Selection,
        output: &Output,
        work: impl FnOnce(Vec<Past>, &Opener<'_>) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let keys = self.keys(selection)?;
        let bucket = self.bucket(selection)?;
        let listing = read_some(&bucket, |series| series.service == *service)?;
        warn_of_damage(&listing, output);
        let line = Catalog::new(&listing.series, &keys)?.main_line(service.as_str());
        let all = line.iter().map(|(it, _)| Past { snapshot: it.snapshot, time_ms: it.time_ms }).collect();
        work(all, &|snapshot| {
            let Some((_, choice)) = line.iter().find(|(it, _)| it.snapshot == snapshot) else {
                return Ok(None);
            };
            let scratch = scratch_directory()?;
            let store = read_archived(scratch.path(), &keys, &bucket, choice.series, snapshot)?;
            Ok(Some((operations::open(&store, &snapshot.to_string())?, Some(scratch))))
        })
    }

    fn bucket(&self, selection: &Selection) -> Result<Arc<Bucket>, Failure> {
        let access = Access::new(self.endpoint.clone(), self.bucket_region.clone(), self.credentials.clone());
        Ok(Arc::new(access.open(self.from.as_deref(), selection)?))
    }

    /// Whether the keys come from standard input, which can be read only once.
    pub(crate) fn reads_input(&self) -> bool {
        self.recovery_file.as_deref().is_some_and(|path| path.as_os_str() == "-")
    }

    fn keys(&self, selection: &Selection) -> Result<ClusterKeys, Failure> {
        if let Some(path) = &self.recovery_file {
            return Ok(read_recovery_file(path)?.keys().clone());
        }
        let (_, config) = selection.load_config().map_err(|failure| {
            failure.with_hint("on a machine that is no node, give --from LOCATION and --recovery-file FILE")
        })?;
        config.cluster_keys().map_err(|error| Failure::new(exit::FAILURE, error_chain(&error)))
    }
}
