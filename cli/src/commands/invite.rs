//! `snapctl invite`: creates a single-use join token.

use std::num::NonZeroU16;

use clap::Args;
use sustain_node::admin::InviteCall;
use sustain_node::config::Duration;
use sustain_node::operations::Failure;
use sustain_node::{exit, routes};

use crate::exit_codes::EXIT_CODES;
use crate::output::Output;
use crate::target::Selection;

/// Create a token that lets one new node join the cluster
///
/// Anyone with the token can join once, so treat it as a password. The node that creates it must be running when
/// the new node joins; if it is behind a router, a reachable member relays. The new node receives the cluster secret
/// and can read and run the services. With --holder it receives no secret and only stores encrypted data. With
/// --witness it receives no secret and stores no snapshots, but its vote lets either of two PCs serve alone.
/// A node without the secret cannot change the members, the formats or any service, so run this command on another.
///
/// Example: sudo snapctl invite
#[derive(Debug, Args)]
#[command(after_help = EXIT_CODES)]
pub(crate) struct InviteArgs {
    /// Invite a storage-only node, which receives no secret
    #[arg(long)]
    holder: bool,

    /// Invite a witness, such as a Raspberry Pi or a small rented server, to complete two PCs
    #[arg(long, conflicts_with = "holder")]
    witness: bool,

    /// Let the new node pass clients of public services to these ports, such as `80,443`
    ///
    /// It receives no secret, and is the witness unless you also give --holder. See docs/guide/public-entry.md.
    #[arg(long, value_name = "PORTS", value_delimiter = ',', value_parser = parse_port)]
    public_entry: Vec<NonZeroU16>,

    /// Lifetime of the token, measured by the clock of the node that creates it
    #[arg(long, value_name = "TIME", default_value = "24h")]
    valid: Duration,
}

/// Parses one element of the list of `--public-entry`.
pub(super) fn parse_port(text: &str) -> Result<NonZeroU16, &'static str> {
    text.trim()
        .parse()
        .map_err(|_| "expected numbers from 1 to 65535, without ranges or protocols, as in 80,443")
}

pub(crate) fn run(args: InviteArgs, selection: &Selection, output: &Output) -> Result<u8, Failure> {
    let valid_ms = args.valid.as_millis();
    let value = if args.public_entry.is_empty() {
        let route = if args.witness { routes::INVITE_WITNESS } else { routes::INVITE };
        selection.client()?.post(route.untyped(), &InviteCall { holder: args.holder, valid_ms })?
    } else {
        let ports = args.public_entry.iter().copied().collect();
        let call = routes::InviteEntryCall { ports, holder: args.holder, valid_ms };
        selection.client()?.post(routes::INVITE_ENTRY.untyped(), &call)?
    };
    output.result(&value, |value| value["token"].as_str().unwrap_or_default().to_owned())?;
    if !output.is_json() {
        for warning in value["warnings"].as_array().into_iter().flatten().filter_map(|it| it.as_str()) {
            output.message(&format!("warning: {warning}"));
        }
        output.message(&format!("the token is valid once, for {}; on the new machine, run:", args.valid));
        let address = if args.public_entry.is_empty() { "" } else { " --address PUBLIC_IP" };
        output.message(&format!("sudo snapctl join TOKEN{address}"));
    }
    Ok(exit::SUCCESS)
}
