//! `snapctl exec` and `snapctl shell`: run a program in a service's guest.

use std::io::{self, IsTerminal, Read, Write};
use std::time::Duration;

use clap::Args;
use sustain_node::admin::access::{ACCESS_PART_BYTES, AccessRequest};
use sustain_node::exit;
use sustain_node::operations::Failure;
use sustain_proto::ServiceName;

use crate::compose;
use crate::compose::stage::Stager;
use crate::output::Output;
use crate::session::Guest;
use crate::target::Selection;
use crate::terminal::{Keyboard, RawMode};

/// Starts the best shell that a container or the appliance has.
const SHELL: &str = r#"for shell in bash ash; do command -v $shell >/dev/null && exec $shell; done; exec sh"#;

/// Run a command in a service's guest
///
/// The command runs as root, through qemu-guest-agent, without a shell. Its standard input, output and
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
    ///
    /// If several projects have such a service, name it as PROJECT/NAME.
    #[arg(long, short, value_name = "NAME")]
    container: Option<String>,

    /// Give it a terminal; only for a Compose application
    #[arg(long, short)]
    tty: bool,

    /// Accepted as in `docker exec -it`; standard input is always connected
    #[arg(long, short)]
    interactive: bool,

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

/// Open a shell in a container, or in the appliance
///
/// Works on any node, for a service that was created with --compose or --image. It is `exec -it` with the best shell
/// that there is, and ends if the service fails over.
///
/// Example: snapctl shell git db
#[derive(Debug, Args)]
pub(crate) struct ShellArgs {
    /// Service name
    service: ServiceName,

    /// Service of the Compose file, or PROJECT/SERVICE [default: the appliance itself]
    container: Option<String>,
}

pub(crate) fn shell(
    ShellArgs { service, container }: ShellArgs,
    selection: &Selection,
    output: &Output,
) -> Result<u8, Failure> {
    let command = ["sh", "-c", SHELL].map(str::to_owned).to_vec();
    let args = ExecArgs {
        service,
        container,
        tty: true,
        interactive: true,
        timeout: None,
        env: Vec::new(),
        command,
    };
    run(args, selection, output)
}

/// Fails unless both ends can have a terminal, and then puts this one into raw mode.
fn connect_terminal(guest: &Guest, output: &Output) -> Result<RawMode, Failure> {
    if !io::stdin().is_terminal() {
        return Err(Failure::new(exit::USAGE, "standard input is not a terminal")
            .with_hint("`snapctl exec` without -t runs a command without one"));
    }
    compose::definition(guest)?;
    Stager::new(guest.clone(), output)?.installed()?.features.require("terminal", "provide a terminal")?;
    RawMode::enter().map_err(|error| Failure::new(exit::FAILURE, format!("cannot use the terminal: {error}")))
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
    let mut input: Box<dyn Read + Send> = Box::new(io::stdin());
    let raw_mode = args.tty.then(|| connect_terminal(&guest, output)).transpose()?;
    if raw_mode.is_some() {
        command.extend(["/usr/lib/sustain/helper", "terminal"].map(str::to_owned));
        environment.insert(0, ("TERM".to_owned(), "xterm".to_owned()));
        input = Box::new(Keyboard::default());
    }
    if let Some(container) = args.container {
        compose::definition(&guest)?;
        command.push("/usr/lib/sustain/enter".to_owned());
        command.extend(environment.drain(..).map(|(name, value)| format!("--env={name}={value}")));
        command.extend(["--".to_owned(), container]);
    }
    command.extend(args.command);
    let mut stdout = output.data()?;
    let start = |session| AccessRequest::Start { session, command, environment, timeout_ms };
    guest.run(start, input, &mut |part| {
        stdout.write_all(&part.stdout.0).map_err(|error| Output::write_failure(&error))?;
        // As for any message, a failure to write to standard error cannot be reported.
        let _ = io::stderr().write_all(&part.stderr.0);
        Ok(())
    })
}
