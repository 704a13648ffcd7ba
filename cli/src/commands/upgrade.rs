//! `snapctl upgrade`: moves a store or a cluster to the newest formats.

use clap::Args;
use sustain_node::operations::Failure;
use sustain_node::upgrade::{self, FormerDefault, ServiceUpgrade, UpgradeCall, UpgradeOutput};
use sustain_node::{exit, routes};

use crate::confirm::Confirm;
use crate::exit_codes::EXIT_CODES;
use crate::output::{Output, to_value};
use crate::progress::Bar;
use crate::target::{Selection, Target};

const VERSION: &str = env!("CARGO_PKG_VERSION");

/// Move a store or a cluster to the newest formats
///
/// Store format 2 holds terabytes per service, at a cost that follows what changes. Only chunks that have changed since
/// the last rebase are stored and sent again. Snapshot IDs and pins stay valid. Releases that know only format 1 cannot
/// use the store or join the cluster afterwards.
///
/// A node upgrades its own store when it starts. In a cluster, the command lets services continue without a lost chunk,
/// which shuts out release 0.4. Every member must respond and run this release, or the exit code is 3.
///
/// The command also lists each service and member that has kept a weaker default of an earlier release, with the way to
/// change or confirm it. It changes none of them unasked, and they do not affect the exit code.
///
/// For a cluster, run the command on any one node, once every node runs this release. Services keep running, and nodes
/// that are offline follow when they return. An interrupted upgrade is continued by running the command again.
///
/// Example: snapctl --store ./states upgrade
#[derive(Debug, Args)]
#[command(after_help = EXIT_CODES)]
pub(crate) struct UpgradeArgs {
    /// Check whether the upgrade is possible and report the formats, without changes
    #[arg(long)]
    dry_run: bool,
    /// Permanently restrict a listed witness or storage-only node to the ports that it has opened (can be repeated)
    #[arg(long, value_name = "NODE", conflicts_with = "dry_run")]
    restrict: Vec<String>,
    #[command(flatten)]
    confirm: Confirm,
}

pub(crate) fn run(args: UpgradeArgs, selection: &Selection, output: &Output) -> Result<u8, Failure> {
    let target = selection.target(false)?;
    if !args.restrict.is_empty() && matches!(target, Target::Store(_)) {
        return Err(Failure::new(exit::USAGE, "--restrict needs a running node"));
    }
    if let Target::Daemon(client) = &target {
        // An older daemon would report that all is done, because it does not know what this release adds.
        let version = client.status()?.version;
        if version != VERSION {
            let what = format!("the node runs version {version}, and this program is {VERSION}");
            return Err(Failure::new(exit::PARTIAL, what)
                .with_hint("restart every node with this version, and run the command again"));
        }
    }
    let call = |request: &UpgradeCall| match &target {
        Target::Store(store) => {
            let bar = Bar::new("upgrade", output.is_json());
            let report = upgrade::upgrade(store, request, &bar);
            bar.finish();
            report
        }
        Target::Daemon(client) => client.post(routes::UPGRADE, request),
    };
    let mut report: UpgradeOutput = call(&UpgradeCall::new(true))?;
    if !args.dry_run {
        let mut request = UpgradeCall::new(false);
        request.restrict = args.restrict;
        // A script without `--yes` still succeeds on store format 2, and enables nothing.
        request.logs = report.disabled.values().any(Vec::is_empty) && args.confirm.is_possible();
        if report.format == 1 {
            let consequence =
                "older releases cannot open a store of format 2, and it cannot be converted back";
            args.confirm.ask(consequence, output)?;
        } else if request.logs {
            args.confirm.ask("no node can be downgraded after new capabilities are enabled", output)?;
        }
        report = call(&request)?;
    }
    output.result(&to_value(&report)?, |_| describe(&report))?;
    let failure = report.services.iter().find_map(|service| service.failure.as_ref());
    if let Some(failure) = failure {
        return Ok(failure.exit_code);
    }
    let is_complete = report.disabled.is_empty();
    let was_requested = !args.dry_run && args.confirm.is_possible();
    Ok(if was_requested && !is_complete { exit::PARTIAL } else { exit::SUCCESS })
}

fn describe(report: &UpgradeOutput) -> String {
    let mut lines = vec![match (report.format_before, report.format) {
        (1, 1) => "the store has format 1 and can be upgraded; nothing was changed".to_owned(),
        (1, format) => format!("the store now has format {format}"),
        (_, format) => format!("the store already has format {format}"),
    }];
    lines.extend(report.services.iter().map(|service| describe_service(service, report.format)));
    lines.extend(report.nodes.iter().map(|node| match node.format {
        Some(format) if format < report.format => format!("node {}: format {format}; see its log", node.name),
        Some(format) => format!("node {}: format {format}", node.name),
        None => format!("node {}: not responding; it follows when it returns", node.name),
    }));
    lines.extend(report.log_format.map(|format| format!("checkpoint logs: format {format}")));
    lines.extend(report.disabled.iter().map(|(name, awaited)| describe_disabled(name, awaited)));
    lines.extend(report.former_defaults.iter().map(describe_former));
    lines.join("\n")
}

fn describe_former(former: &FormerDefault) -> String {
    let subject = match (&former.service, &former.node) {
        (Some(service), _) => format!("service {service}"),
        (None, node) => format!("node {}", node.as_deref().unwrap_or_default()),
    };
    let keep = former.keep.as_ref().map(|keep| format!("\n  to keep it: {keep}")).unwrap_or_default();
    format!("{subject} has a former default: {}\n  to change it: {}{keep}", former.what, former.change)
}

fn describe_disabled(capability: &str, awaited: &[String]) -> String {
    if awaited.is_empty() {
        format!("{capability}: disabled; `snapctl upgrade --yes` enables it")
    } else {
        format!(
            "{capability}: disabled; start this release on {}, and run the command again",
            awaited.join(", ")
        )
    }
}

fn describe_service(service: &ServiceUpgrade, store_format: u16) -> String {
    let note = match (&service.failure, service.base) {
        (Some(failure), _) => {
            let hint = failure.hint.as_ref().map(|hint| format!("; {hint}")).unwrap_or_default();
            format!(", not converted: {}{hint}", failure.error)
        }
        (None, Some(base)) => format!(", new base {}", base.short()),
        _ if service.left_to_primary && store_format > 1 => ", until its primary's next rebase".to_owned(),
        _ => String::new(),
    };
    format!("service {}: format {}{note}", service.service, service.format)
}
