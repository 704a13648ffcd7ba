//! `snapctl key list`: lists keys and their use.

use clap::Args;
use sustain_node::operations::Failure;
use sustain_node::{exit, routes};
use sustain_proto::ServiceName;
use sustain_store::{KeyInfo, ServiceKeys};

use crate::exit_codes::EXIT_CODES;
use crate::output::Output;
use crate::target::{Selection, Target};
use crate::text;

/// List keys, their use, and any that are missing
///
/// A key ID reveals nothing about the key; every manifest records the ID of the key that encrypts it. Exits with 14
/// if a snapshot here needs a missing key. Use it when another command exits with 14, and after `key change` to see
/// when the old key is unused and `key forget` can remove it.
///
/// Example: snapctl --store ./states key list mail
#[derive(Debug, Args)]
#[command(after_help = EXIT_CODES)]
pub(crate) struct ListArgs {
    /// Service name [default: all]
    service: Option<ServiceName>,
}

pub(super) fn run(args: ListArgs, selection: &Selection, output: &Output) -> Result<u8, Failure> {
    let mut all: Vec<ServiceKeys> = match selection.target(false)? {
        Target::Store(store) => store.all_keys(),
        Target::Daemon(client) => client.get(routes::KEYS)?,
    };
    if let Some(service) = &args.service {
        all.retain(|keys| keys.service == *service);
        if all.is_empty() {
            return Err(Failure::new(exit::NOT_FOUND, format!("no snapshots or keys of {service} here"))
                .with_hint("omit the name to list all keys"));
        }
    }
    output.result(&all, |all| describe(all))?;
    let is_missing = all.iter().flat_map(|keys| &keys.keys).any(|key| !key.here);
    Ok(if is_missing { exit::KEY } else { exit::SUCCESS })
}

fn describe(all: &[ServiceKeys]) -> String {
    let mut rows = vec![["service", "key", "snapshots", "use"].map(str::to_owned).to_vec()];
    for keys in all {
        for key in &keys.keys {
            let of = (keys.service.to_string(), key.id.to_string(), key.snapshots.to_string());
            rows.push(vec![of.0, of.1, of.2, purpose(key).to_owned()]);
        }
        if !keys.can_seal() {
            let what = "no key here: the service cannot be encrypted or run here";
            rows.push(vec![keys.service.to_string(), "-".to_owned(), "-".to_owned(), what.to_owned()]);
        }
    }
    if rows.len() == 1 { "there are no keys".to_owned() } else { text::table(&rows) }
}

const fn purpose(key: &KeyInfo) -> &'static str {
    match (key.here, key.seals, key.snapshots) {
        (false, ..) => "missing: its snapshots are stored, verified and replicated, but cannot be read here",
        (true, true, 0) => "encrypts all data from the next rebase",
        (true, true, _) => "encrypts",
        (true, false, 0) => "unused here",
        (true, false, _) => "decrypts only, until a rebase re-encrypts the data",
    }
}
