//! `snapctl gc`: garbage collection.

use clap::Args;
use serde_json::Value;
use sustain_node::admin::ServiceCall;
use sustain_node::operations::Failure;
use sustain_node::upkeep::{self, GcCall, GcOutput, Keep};
use sustain_node::{exit, routes};
use sustain_proto::ServiceName;
use sustain_proto::human::counted;

use crate::client::Client;
use crate::exit_codes::EXIT_CODES;
use crate::output::{Output, to_value};
use crate::progress::Bar;
use crate::target::{Selection, Target};
use crate::text;

/// Remove snapshots that no rule retains, and unused packs
///
/// Without a rule, all snapshots are kept. The newest snapshot, the newest durable one, heads that lost an election,
/// and pinned snapshots are always kept. Other commands can run concurrently, and Ctrl-C leaves the store unchanged.
/// Days end in the cluster's time zone, and in UTC in a store that belongs to no cluster.
/// A service that the cluster runs, whether created or configured, is collected by its primary under the service's own
/// rules. Name the service to have that done now; this continues after Ctrl-C. See docs/operations/gc.md.
///
/// Example: snapctl --store ./states gc mail --keep-last 3 --keep-daily 7 --dry-run
#[derive(Debug, Args)]
#[command(after_help = EXIT_CODES)]
pub(crate) struct GcArgs {
    /// Service name [default: all]
    service: Option<ServiceName>,

    /// Report what would be removed and kept, without changes; takes as long as a real run
    #[arg(long)]
    dry_run: bool,

    /// Permanently forget snapshots with a missing or damaged manifest, and their deltas; collect nothing else
    #[arg(long, conflicts_with_all = [
        "service", "keep_last", "keep_hourly", "keep_daily", "keep_weekly", "keep_monthly", "keep_yearly",
    ])]
    forget_lost: bool,

    /// Keep the newest N snapshots
    #[arg(long, value_name = "N")]
    keep_last: Option<u32>,

    /// Keep the newest snapshot of each of the last N hours that have one
    #[arg(long, value_name = "N")]
    keep_hourly: Option<u32>,

    /// Keep the newest snapshot of each of the last N days that have one
    #[arg(long, value_name = "N")]
    keep_daily: Option<u32>,

    /// Keep the newest snapshot of each of the last N weeks that have one
    #[arg(long, value_name = "N")]
    keep_weekly: Option<u32>,

    /// Keep the newest snapshot of each of the last N months that have one
    #[arg(long, value_name = "N")]
    keep_monthly: Option<u32>,

    /// Keep the newest snapshot of each of the last N years that have one
    #[arg(long, value_name = "N")]
    keep_yearly: Option<u32>,
}

pub(crate) fn run(args: GcArgs, selection: &Selection, output: &Output) -> Result<u8, Failure> {
    if args.forget_lost {
        return forget_lost(args.dry_run, selection, output);
    }
    let keep = Keep {
        last: args.keep_last,
        hourly: args.keep_hourly,
        daily: args.keep_daily,
        weekly: args.keep_weekly,
        monthly: args.keep_monthly,
        yearly: args.keep_yearly,
    };
    let call = GcCall { service: args.service, dry_run: args.dry_run, keep };
    let value = match selection.target(false)? {
        Target::Store(store) => {
            let bar = Bar::new("gc", output.is_json());
            let report = upkeep::gc(&store, &call, &bar);
            bar.finish();
            to_value(&report?)?
        }
        Target::Daemon(client) => collect_at(&client, &call)?,
    };
    output.result(&value, describe)?;
    Ok(exit::SUCCESS)
}

/// Collects through a daemon. A service that the cluster runs is passed to its primary.
fn collect_at(client: &Client, call: &GcCall) -> Result<Value, Failure> {
    let has_options = call.dry_run || call.keep != Keep::default();
    match &call.service {
        Some(service) if !has_options && client.status()?.service(service).is_some() => {
            let freed = client.post(routes::COLLECT_SERVICE, &ServiceCall { service: service.clone() })?;
            let mut value =
                to_value(&GcOutput { left_to_servers: vec![service.clone()], ..GcOutput::default() })?;
            value["primary"] = to_value(&freed)?;
            Ok(value)
        }
        _ => client.post(routes::GC.untyped(), call),
    }
}

/// Opens the store directly even if a node is running, so that it stops expecting the lost snapshots from peers.
fn forget_lost(dry_run: bool, selection: &Selection, output: &Output) -> Result<u8, Failure> {
    let store = selection.readable_store()?;
    let forgotten = store.forget_lost(dry_run).map_err(|fault| Failure::of(&fault, fault.kind()))?;
    let value = serde_json::json!({ "dry_run": dry_run, "forgotten": forgotten });
    output.result(&value, |_| {
        let outcome = if dry_run { "would be forgotten" } else { "forgotten" };
        let ids: Vec<String> = forgotten.iter().map(|id| format!("  {id}\n")).collect();
        format!("{} {outcome}\n{}", counted(ids.len() as u64, "snapshot", "snapshots"), ids.concat())
    })?;
    Ok(exit::SUCCESS)
}

fn list(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

fn describe(value: &Value) -> String {
    let dry_run = value["dry_run"].as_bool().unwrap_or(false);
    let now_ms = sustain_node::clock::wall_ms();
    let mut text = String::new();
    for report in list(&value["services"]) {
        text.push_str(&describe_service(report, dry_run, now_ms));
    }
    let unlisted = |key: &str| value["unlisted"][key].as_u64().unwrap_or(0);
    if unlisted("packs") > 0 {
        let packs = counted(unlisted("packs"), "pack", "packs");
        let (bytes, outcome) = (text::bytes(unlisted("bytes")), removal(dry_run));
        text.push_str(&format!("{packs} that no snapshot lists, {bytes}: {outcome}\n"));
    }
    if unlisted("packs_held") > 0 {
        let (packs, bytes) = (unlisted("packs_held"), unlisted("bytes_held"));
        text.push_str(&format!(
            "{} that no snapshot lists: {}\n",
            counted(packs, "pack", "packs"),
            held(bytes)
        ));
    }
    if value["unlisted"]["uncertain"].as_bool() == Some(true) {
        text.push_str(
            "unlisted packs were kept because files are missing or damaged (see `snapctl verify`)\n",
        );
    }
    let fragments = &value["fragments"];
    if let Some(count) = fragments["fragments"].as_u64().filter(|count| *count > 0) {
        let outcome = removal(dry_run);
        let bytes = text::bytes(fragments["bytes"].as_u64().unwrap_or(0));
        let count = counted(count, "fragment", "fragments");
        text.push_str(&format!("{count} that no manifest lists, {bytes}: {outcome}\n"));
    }
    for service in list(&fragments["uncertain"]).filter_map(Value::as_str) {
        text.push_str(&format!(
            "{service}: unlisted fragments were kept because manifests are missing or damaged\n"
        ));
    }
    for service in list(&value["left_to_servers"]).filter_map(Value::as_str) {
        text.push_str(&describe_primary(service, &value["primary"]));
    }
    if text.is_empty() { "nothing to collect".to_owned() } else { text }
}

fn describe_primary(service: &str, freed: &Value) -> String {
    if freed.is_null() {
        return format!("{service}: collected by its primary; `snapctl gc {service}` does that now\n");
    }
    let number = |key: &str| freed[key].as_u64().unwrap_or(0);
    format!(
        "{service}: {} dropped, {} freed, {} written; the other nodes follow\n",
        counted(number("snapshots_dropped"), "snapshot", "snapshots"),
        text::bytes(number("bytes_freed")),
        text::bytes(number("bytes_rewritten")),
    )
}

const fn removal(dry_run: bool) -> &'static str {
    if dry_run { "would be removed" } else { "removed" }
}

fn describe_service(report: &Value, dry_run: bool, now_ms: u64) -> String {
    let number = |key: &str| report[key].as_u64().unwrap_or(0);
    let mut rows = Vec::new();
    for (what, key) in [("remove", "goes"), ("keep", "stays")] {
        for snapshot in list(&report[key]) {
            let id: String = snapshot["id"].as_str().unwrap_or("?").chars().take(12).collect();
            let age_ms = now_ms.saturating_sub(snapshot["time_ms"].as_u64().unwrap_or(0));
            let why: Vec<String> = list(&snapshot["why"]).map(describe_reason).collect();
            rows.push(vec![
                format!("  {what}"),
                id,
                format!("number {}", snapshot["seq"]),
                format!("{} old", text::millis(age_ms)),
                why.join(", "),
            ]);
        }
    }
    let mut text = format!("{}\n{}", report["service"].as_str().unwrap_or("?"), text::table(&rows));
    if !report["new_generation"].is_null() {
        let begins = if dry_run { "would become" } else { "is" };
        text.push_str(&format!("  {} {begins} the base\n", report["base"].as_str().unwrap_or("?")));
    }
    let freed = if dry_run { "would be freed" } else { "freed" };
    text.push_str(&format!(
        "  {}, {} {freed}, {} written\n",
        counted(number("packs_freed"), "pack", "packs"),
        text::bytes(number("bytes_freed")),
        text::bytes(number("bytes_rewritten")),
    ));
    describe_deferred(report).iter().for_each(|line| text.push_str(&format!("  {line}\n")));
    text
}

/// Describes the packs in a collection or rebase report whose removal is deferred.
pub(super) fn describe_deferred(report: &Value) -> Vec<String> {
    let number = |key: &str| report[key].as_u64().unwrap_or(0);
    let packs = |key: &str| counted(number(key), "more pack", "more packs");
    let mut lines = Vec::new();
    if number("packs_held") > 0 {
        lines.push(format!("{}: {}", packs("packs_held"), held(number("bytes_held"))));
    }
    if number("packs_later") > 0 {
        let bytes = text::bytes(number("bytes_later"));
        lines.push(format!(
            "{}: {bytes} will be freed once other nodes have the replacements",
            packs("packs_later")
        ));
    }
    lines
}

fn held(bytes: u64) -> String {
    format!("{} held until its reader finishes (a mount, a gather or another command)", text::bytes(bytes))
}

/// Describes why a snapshot is kept.
fn describe_reason(reason: &Value) -> String {
    match reason["why"].as_str().unwrap_or("?") {
        "base" => "the base's contents".to_owned(),
        "newer" => "newer than the base".to_owned(),
        "head" => "head".to_owned(),
        "newest-durable" => "newest durable".to_owned(),
        "retained" if reason["rule"] == "keep-all" => "no rule was given".to_owned(),
        "retained" => reason["rule"].as_str().unwrap_or("?").to_owned(),
        "pinned" => format!("pinned as {}", reason["name"].as_str().unwrap_or("?")),
        "needed" => "needed by other snapshots".to_owned(),
        other => other.to_owned(),
    }
}
