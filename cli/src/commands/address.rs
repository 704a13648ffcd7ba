//! `snapctl address`: the one address at which clients on the LAN reach all services.

use std::net::Ipv4Addr;

use clap::{Args, Subcommand};
use sustain_node::operations::Failure;
use sustain_node::{AddressReport, exit, routes};
use sustain_proto::human::escaped;

use super::notify::note_lacking;
use crate::exit_codes::EXIT_CODES;
use crate::output::Output;
use crate::target::Selection;

/// Give all services one address on the LAN, or show it
///
/// One PC holds the address and passes clients on, and another takes it over if that one fails. See
/// docs/guide/clients.md.
#[derive(Debug, Args)]
#[command(after_help = EXIT_CODES)]
pub(crate) struct AddressArgs {
    #[command(subcommand)]
    action: Option<Action>,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Set the address, unless a device has it
    ///
    /// It must be in the PCs' network, and outside the range that the router hands out by DHCP.
    ///
    /// Example: sudo snapctl address set 192.168.1.100
    Set {
        /// An IPv4 address
        #[arg(value_parser = parse)]
        address: Ipv4Addr,
    },
    /// Give the address up
    ///
    /// Example: sudo snapctl address off
    Off,
}

/// Accepts the length of a prefix as `ip` wants it. Each node knows that of its network.
fn parse(text: &str) -> Result<Ipv4Addr, &'static str> {
    let (address, bits) = text.trim().split_once('/').unwrap_or((text.trim(), "0"));
    match (address.parse(), bits.parse::<u8>()) {
        (Ok(address), Ok(0..=32)) => Ok(address),
        _ => Err("expected an IPv4 address, such as 192.168.1.100"),
    }
}

/// Says in one line where the address is.
pub(super) fn describe(AddressReport { address, holder, is_paused, .. }: &AddressReport) -> String {
    match holder {
        Some(holder) => format!("the address {address} is held by {}", escaped(holder)),
        None if *is_paused => {
            format!("the address {address} is paused until `snapctl address set {address}`")
        }
        None => format!("the address {address} is held by no reachable node"),
    }
}

fn describe_any(report: Option<&AddressReport>) -> String {
    report.map_or_else(|| "the cluster has no address".to_owned(), describe)
}

pub(crate) fn run(args: &AddressArgs, selection: &Selection, output: &Output) -> Result<u8, Failure> {
    let client = selection.client()?;
    let address = match args.action {
        Some(Action::Set { address }) => Some(address),
        Some(Action::Off) => None,
        None => {
            output.result(&client.status()?.shared_address, |report| describe_any(report.as_ref()))?;
            return Ok(exit::SUCCESS);
        }
    };
    let change = client.post(routes::SET_ADDRESS, &address)?;
    output.result(&change, |change| describe_any(change.shared_address.as_ref()))?;
    for reason in &change.unable {
        output.message(&format!("warning: a node cannot hold it: {}", escaped(reason)));
    }
    note_lacking(&change.lacking, output);
    let is_vacant = change.shared_address.is_some_and(|report| report.holder.is_none());
    Ok(if is_vacant { exit::PARTIAL } else { exit::SUCCESS })
}
