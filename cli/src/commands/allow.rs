//! `snapctl allow`: changes what the cluster's services may do on this machine.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

use clap::Args;
use rustix::process::{Pid, Signal, kill_process};
use serde::Serialize;
use sustain_base::error_chain;
use sustain_node::admin::SocketAddress;
use sustain_node::config::{self, Config, Consent, Defaults, ServiceSettings};
use sustain_node::operations::Failure;
use sustain_node::{exit, routes, set_allowed};
use sustain_proto::ServiceName;

use crate::client::{Client, runtime};
use crate::exit_codes::EXIT_CODES;
use crate::install::Allowed;
use crate::output::Output;
use crate::target::{Selection, read_config};

/// How long the node may take to read its configuration again, and the time between two checks.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Let the cluster's services use something on this machine
///
/// The command edits `allow` in this node's configuration, and makes the node apply it. Run it on every node that may
/// take such a service over. Without arguments, it shows the list. See docs/guide/services.md.
///
/// Example: sudo snapctl allow outbound
#[derive(Debug, Args)]
#[command(after_help = EXIT_CODES)]
pub(crate) struct AllowArgs {
    /// Permissions to give
    ///
    /// `outbound` lets guests connect to the Internet, `outbound-host` also to this machine, and `outbound-lan` also to
    /// its network. `hooks`, `command-driver` and `command-probes` let a service run programs on it.
    #[arg(value_name = "WHAT", value_delimiter = ',')]
    permissions: Vec<Allowed>,

    /// Withdraw the permissions instead; this node then no longer runs a service that needs one
    #[arg(long, requires = "permissions")]
    remove: bool,
}

#[derive(Serialize)]
struct Report<'a> {
    node: &'a str,
    allow: &'a BTreeSet<Consent>,
}

pub(crate) fn run(args: &AllowArgs, selection: &Selection, output: &Output) -> Result<u8, Failure> {
    let (path, settings) = selection.load_config()?;
    let named: BTreeSet<Consent> = args.permissions.iter().map(|it| it.consent()).collect();
    let old = &settings.allow;
    let new = if args.remove { old - &named } else { old | &named };
    if new != *old {
        let text = set_allowed(&read_config(&path)?, &path, &new);
        text.and_then(|text| config::save(&path, &text))
            .map_err(|error| Failure::new(exit::FAILURE, error_chain(&error)))?;
    }
    if !named.is_empty() {
        apply(&settings.admin_socket, &new).map_err(|failure| {
            let what =
                format!("{} has the change, but it is not in effect: {}", path.display(), failure.error);
            Failure::new(exit::PARTIAL, what).with_hint("restart the node")
        })?;
    }
    output.result(&Report { node: &settings.name, allow: &new }, |report| {
        let names: Vec<&str> = new.iter().map(|consent| consent.as_str()).collect();
        let list = if names.is_empty() { "nothing".to_owned() } else { names.join(", ") };
        format!("{} allows {list}", report.node)
    })?;
    if let Some(service) = awaiting_restart(&settings, &(&new ^ old)) {
        let what = format!("the change is not in effect for {service}, which is in the configuration file");
        output.report(&Failure::new(exit::PARTIAL, what).with_hint("restart the node"));
        return Ok(exit::PARTIAL);
    }
    Ok(exit::SUCCESS)
}

/// Finds a service in the file whose running guest these changed permissions concern. A reload does not reach it.
fn awaiting_restart(node: &Config, changed: &BTreeSet<Consent>) -> Option<ServiceName> {
    let changes_reach = changed.contains(&Consent::OutboundHost) || changed.contains(&Consent::OutboundLan);
    if !changes_reach || !Client::new(node.admin_socket.clone()).is_listening() {
        return None;
    }
    let is_filtered = |service: &ServiceSettings| {
        service.options.defaults == Some(Defaults::Current)
            && service.vm.as_ref().is_some_and(|vm| vm.outbound)
    };
    node.file_services().into_iter().find(is_filtered).map(|service| service.config.name)
}

/// Makes a running node read its configuration again, and waits until it has these permissions.
fn apply(socket: &Path, wanted: &BTreeSet<Consent>) -> Result<(), Failure> {
    let failed = |error: io::Error| Failure::new(exit::FAILURE, error.to_string());
    let connection = match SocketAddress::of(socket).and_then(|address| address.connect()) {
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused) => {
            return Ok(());
        }
        connection => connection.map_err(failed)?,
    };
    let client = Client::new(socket.to_owned());
    if client.get(routes::ALLOWED)? == *wanted {
        return Ok(());
    }
    runtime(&mut tokio::runtime::Builder::new_current_thread())?
        .block_on(hang_up(connection))
        .map_err(failed)?;
    let began = Instant::now();
    while client.get(routes::ALLOWED)? != *wanted {
        if began.elapsed() > RELOAD_TIMEOUT {
            return Err(Failure::new(exit::FAILURE, "the node has not read that file again"));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

/// Sends SIGHUP to the node at the other end of a connection, if that is known to take it as a request to reload.
async fn hang_up(connection: std::os::unix::net::UnixStream) -> io::Result<()> {
    connection.set_nonblocking(true)?;
    let number = tokio::net::UnixStream::from_std(connection)?.peer_cred()?.pid().unwrap_or(0);
    let process =
        Pid::from_raw(number).ok_or_else(|| io::Error::other("the node's process is not visible"))?;
    let words = std::fs::read(format!("/proc/{number}/cmdline"))?;
    if !words.split(|byte| *byte == 0).any(|word| word == b"node") {
        return Err(io::Error::other("the socket does not belong to `snapctl node`"));
    }
    let log = std::fs::read_link(format!("/proc/{number}/fd/2"))?;
    if log.starts_with("/dev") && log != Path::new("/dev/null") && !log.starts_with("/dev/shm") {
        return Err(io::Error::other("a node that runs in a terminal cannot reload"));
    }
    Ok(kill_process(process, Signal::HUP)?)
}
