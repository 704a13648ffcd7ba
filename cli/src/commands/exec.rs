//! `snapctl exec`: runs a program in a service's guest.

use std::io::{self, Write};
use std::time::Duration;

use clap::Args;
use sustain_node::admin::access::{ACCESS_PART_BYTES, AccessRequest};
use sustain_node::exit;
use sustain_node::operations::Failure;
use sustain_proto::ServiceName;

use crate::compose;
use crate::output::Output;
use crate::session::Guest;
use crate::target::Selection;

/// Run a command in a service's guest
///
/// The command runs as root, through qemu-guest-agent, without a shell or a terminal. Its standard input, output and
/// error are connected to this command's, and its exit code becomes this command's. Ctrl-C terminates it. If the
/// service fails over or moves meanwhile, this command fails with exit code 12; the command is never run again.
///
/// Example: snapctl exec web -- systemctl restart nginx
///
/// Example: snapctl exec db -- runuser -u postgres pg_dumpall > all.sql
#[derive(Debug, Args)]
#[command(after_help = "Exit codes:
  That of the command, or 128 plus the number of the signal that ended it. 124 after --timeout, 126 if the command
  cannot be executed, 127 if it is missing. An error of snapctl itself has one of the codes in `snapctl --help`.")]
pub(crate) struct ExecArgs {
    /// Service name
    service: ServiceName,

    /// Run it in the container of this service of the Compose file, as that container's user
    #[arg(long, short, value_name = "NAME")]
    container: Option<String>,

    /// Terminate the command after this time, such as 30s or 1h30m [default: 0, no limit]
    #[arg(long, value_name = "TIME", value_parser = crate::sizes::timeout)]
    timeout: Option<Duration>,

    /// Set an environment variable (can be repeated)
    #[arg(long, value_name = "NAME=VALUE", value_parser = variable)]
    env: Vec<(String, String)>,

    /// The program and its arguments, after --
    #[arg(required = true, trailing_var_arg = true)]
    command: Vec<String>,
}

pub(super) fn variable(text: &str) -> Result<(String, String), &'static str> {
    let (name, value) =
        text.split_once('=').filter(|(name, _)| !name.is_empty()).ok_or("expected NAME=VALUE")?;
    Ok((name.to_owned(), value.to_owned()))
}

pub(crate) fn run(args: ExecArgs, selection: &Selection, output: &Output) -> Result<u8, Failure> {
    if output.is_json() {
        return Err(Failure::new(
            exit::USAGE,
            "`exec` prints the command's own output and does not support JSON",
        )
        .with_hint("omit --json, or put it after -- if it is meant for the command"));
    }
    if serde_json::json!([args.command, args.env]).to_string().len() > ACCESS_PART_BYTES {
        return Err(Failure::new(
            exit::USAGE,
            format!("the command is longer than {} KiB", ACCESS_PART_BYTES >> 10),
        )
        .with_hint("pass long data on its standard input"));
    }
    let guest = Guest::new(selection.client()?, args.service);
    let timeout_ms = args
        .timeout
        .filter(|timeout| !timeout.is_zero())
        .map(|timeout| timeout.as_micros().div_ceil(1_000) as u64);
    let mut command = Vec::new();
    let mut environment = args.env;
    if let Some(container) = args.container {
        compose::definition(&guest)?;
        command.push("/usr/lib/sustain/enter".to_owned());
        command.extend(environment.drain(..).map(|(name, value)| format!("--env={name}={value}")));
        command.extend(["--".to_owned(), container]);
    }
    command.extend(args.command);
    let mut stdout = output.data()?;
    let start = |session| AccessRequest::Start { session, command, environment, timeout_ms };
    guest.run(start, Box::new(io::stdin()), &mut |part| {
        stdout.write_all(&part.stdout.0).map_err(|error| Output::write_failure(&error))?;
        // As for any message, a failure to write to standard error cannot be reported.
        let _ = io::stderr().write_all(&part.stderr.0);
        Ok(())
    })
}
