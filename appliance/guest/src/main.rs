//! The helper inside the appliance. `monitor` answers the nodes' probes, `report DEVICE` does so over a serial port,
//! and `install MOUNTS` puts uploaded files in place.

mod files;
mod listing;
mod monitor;
mod shares;
mod space;

use std::io::{self, Write};
use std::path::Path;
use std::process::ExitCode;

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let outcome = match arguments.as_slice() {
        [command] if command == "monitor" => monitor::run(),
        [command, device] if command == "report" => monitor::report(device),
        [command, mounts] if command == "install" => install(mounts),
        _ => Err(io::Error::other("usage: helper monitor | report DEVICE | install MOUNTS")),
    };
    if let Err(error) = outcome {
        let _ = writeln!(io::stderr(), "{error}");
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

/// Installs the files, and prints the mounts and files that were left as they are.
fn install(mounts: &str) -> io::Result<()> {
    let mounts = std::fs::read_to_string(mounts)?;
    for kept in files::install(Path::new("/data"), &mounts)? {
        writeln!(io::stdout(), "{}", kept.display())?;
    }
    Ok(())
}
