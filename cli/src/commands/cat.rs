//! `snapctl cat`: prints bytes of a snapshot's region.

use clap::Args;
use sustain_inspect::{CatError, cat};
use sustain_node::exit;
use sustain_node::operations::Failure;
use sustain_proto::RegionName;

use crate::commands::files::opened::{Opened, exit_code};
use crate::exit_codes::EXIT_CODES;
use crate::output::Output;
use crate::sizes::size;
use crate::snapshot_name;
use crate::target::Selection;

/// Write a region of a snapshot to standard output
///
/// Only verified data is written. At a corrupt chunk the command fails; the output up to that point is correct.
///
/// Example (the first sector of a disk): snapctl --store ./states cat mail@latest disk0 --length 512 | xxd
#[derive(Debug, Args)]
#[command(after_help = EXIT_CODES)]
pub(crate) struct CatArgs {
    #[arg(help = snapshot_name::HELP)]
    snapshot: String,

    /// Region name, such as ram, device or disk0
    region: RegionName,

    /// Start at this offset, such as 4096, 64KiB or 2G
    #[arg(long, value_name = "SIZE", default_value = "0", value_parser = size)]
    offset: u64,

    /// Write this many bytes [default: the rest of the region]
    #[arg(long, value_name = "SIZE", value_parser = size)]
    length: Option<u64>,
}

pub(crate) fn run(args: &CatArgs, selection: &Selection, output: &Output) -> Result<u8, Failure> {
    if output.is_json() {
        return Err(Failure::new(exit::USAGE, "`cat` prints raw bytes and does not support JSON")
            .with_hint("omit --json; `snapctl log SERVICE --json` describes snapshots"));
    }
    let Opened { reader, is_current } = Opened::named(&args.snapshot, selection, output)?;
    let mut out = output.data()?;
    match cat(&reader, &args.region, args.offset, args.length, &mut out) {
        Ok(_) => Ok(exit_code(is_current)),
        Err(CatError::Write(error)) => Err(Output::write_failure(&error)),
        Err(CatError::Read(fault)) => Err(Failure::of(&fault, fault.source.kind())),
        Err(error @ CatError::NoRegion { .. }) => {
            Err(Failure::new(exit::NOT_FOUND, error.to_string())
                .with_hint("choose one of the listed regions"))
        }
        Err(error @ CatError::Outside { .. }) => Err(Failure::new(exit::USAGE, error.to_string())
            .with_hint("reduce --offset or --length, or omit --length to read to the end")),
    }
}
