//! A stand-alone disk server for tests, equivalent to `snapctl disk-server`.

use std::process::ExitCode;

fn main() -> ExitCode {
    let Some(dir) = std::env::args_os().nth(1) else { return ExitCode::from(2) };
    match sustain_vmdriver::disk::serve(dir.as_ref()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            use std::io::Write;
            let _ = writeln!(std::io::stderr(), "{}", sustain_base::error_chain(&error));
            ExitCode::FAILURE
        }
    }
}
