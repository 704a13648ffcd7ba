//! `snapctl time-zone`: the zone in which the cluster counts days.

use clap::Args;
use sustain_node::operations::Failure;
use sustain_node::{exit, routes};

use super::notify::note_lacking;
use crate::exit_codes::EXIT_CODES;
use crate::output::Output;
use crate::target::Selection;

/// Show or change the time zone in which retention counts days
///
/// A cluster begins with the zone of one of its PCs. A change drops no snapshot.
///
/// Example: sudo snapctl time-zone Europe/Rome
#[derive(Debug, Args)]
#[command(after_help = EXIT_CODES)]
pub(crate) struct TimeZoneArgs {
    /// The new zone's name in the IANA database
    zone: Option<String>,
}

pub(crate) fn run(args: &TimeZoneArgs, selection: &Selection, output: &Output) -> Result<u8, Failure> {
    let client = selection.client()?;
    let state = match &args.zone {
        Some(zone) => client.post(routes::SET_TIME_ZONE, &zone.trim().to_owned())?,
        None => client.get(routes::TIME_ZONE)?,
    };
    output.result(&state, |state| state.zone.clone())?;
    note_lacking(&state.lacking, output);
    Ok(exit::SUCCESS)
}
