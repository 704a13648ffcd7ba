//! The helper inside the appliance. `docs/design/appliance.md` lists its commands.

mod barrier;
mod files;
mod listing;
mod logs;
mod monitor;
mod shares;
mod space;
mod sys;
mod terminal;

use std::io::{self, Write};
use std::path::Path;
use std::process::ExitCode;

const USAGE: &str = "usage: helper monitor | report DEVICE | install MOUNTS | inherit COPY TARGET \
    | barrier FLAG | repair-logs DIR | terminal PROGRAM...";

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let outcome = match arguments.as_slice() {
        [command] if command == "monitor" => monitor::run(),
        [command, device] if command == "report" => monitor::report(device),
        [command, mounts] if command == "install" => install(mounts),
        [command, copy, target] if command == "inherit" => {
            files::inherit(Path::new("/data"), Path::new(copy), Path::new(target))
        }
        [command, flag] if command == "barrier" => barrier::serve(Path::new(flag)),
        [command, containers] if command == "repair-logs" => logs::repair(Path::new(containers)),
        [command, program @ ..] if command == "terminal" => {
            match terminal::run(program, io::stdin(), io::stdout()) {
                Ok(code) => return ExitCode::from(code),
                Err(error) => Err(error),
            }
        }
        _ => Err(io::Error::other(USAGE)),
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
