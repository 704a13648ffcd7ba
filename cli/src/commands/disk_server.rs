//! `snapctl disk-server`: the process that serves a guest's disk. For internal use by the node.

use std::path::PathBuf;

use clap::Args;
use sustain_base::error_chain;
use sustain_node::exit;
use sustain_node::operations::Failure;

/// Serve a guest's disk (started by the node)
#[derive(Debug, Args)]
#[command(hide = true)]
pub(crate) struct DiskServerArgs {
    /// The disk's directory
    folder: PathBuf,
}

pub(crate) fn run(args: &DiskServerArgs) -> Result<u8, Failure> {
    sustain_vmdriver::disk::serve(&args.folder)
        .map_err(|error| Failure::new(exit::FAILURE, error_chain(&error)))?;
    Ok(exit::SUCCESS)
}
