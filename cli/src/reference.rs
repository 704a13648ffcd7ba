//! Generates `docs/reference/cli.md` from the clap definition, and checks that the file is current.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::path::Path;

use clap::builder::StyledStr;
use clap::{Arg, Command, CommandFactory};

use crate::args::Cli;
use crate::exit_codes::EXIT_CODES;

const UPDATE: &str =
    "SUSTAIN_WRITE_FIXTURE=1 cargo test -p sustain-cli --bin snapctl cli_reference_is_current";

/// A shorter row is repeated, because a reference to it would save nothing.
const SHARED_ROW_BYTES_MIN: usize = 50;

/// The first command that has each row.
type FirstUses = BTreeMap<String, String>;

fn render() -> String {
    let mut root = Cli::command().disable_help_subcommand(true);
    root.build();
    let mut page = format!(
        "# Command reference\n\n<!-- Generated from the help text. To update: {UPDATE} -->\n\n\
         `snapctl COMMAND --help` prints the same text. The commands are "
    );
    let visible = root.get_subcommands().filter(|command| !command.is_hide_set());
    let links: Vec<String> = visible.map(|command| link(name(command))).collect();
    writeln!(page, "{}.", links.join(", ")).unwrap();
    let global: String = root.get_arguments().filter(|arg| arg.is_global_set()).map(row).collect();
    write!(page, "\n## Global options\n{}", table(&global)).unwrap();
    let codes = EXIT_CODES.strip_prefix("Exit codes:\n").unwrap();
    write!(page, "\n## Exit codes\n\n```text\n{codes}\n```\n").unwrap();
    let mut first_uses = FirstUses::new();
    for command in descendants(&root) {
        page += &description(command);
        page += &arguments(command, &mut first_uses);
    }
    page
}

fn link(name: &str) -> String {
    format!("[`{name}`](#{})", name.replace(' ', "-"))
}

/// All visible subcommands, depth first.
fn descendants(parent: &Command) -> Vec<&Command> {
    let visible = parent.get_subcommands().filter(|command| !command.is_hide_set());
    visible.flat_map(|command| [vec![command], descendants(command)].concat()).collect()
}

fn name(command: &Command) -> &str {
    command.get_bin_name().unwrap().strip_prefix("snapctl ").unwrap()
}

fn description(command: &Command) -> String {
    let usage = command.clone().render_usage().to_string();
    let mut text = format!("\n## {}\n\n`{}`\n", name(command), usage.strip_prefix("Usage: ").unwrap());
    let about = command.get_long_about().or(command.get_about()).unwrap().to_string();
    for paragraph in about.split("\n\n") {
        match paragraph.split_once(": ").filter(|_| paragraph.starts_with("Example")) {
            Some((label, example)) => writeln!(text, "\n{label}: `{example}`"),
            None => writeln!(text, "\n{}", sentence(paragraph)),
        }
        .unwrap();
    }
    text
}

/// A table of a command's own arguments, and references to the earlier commands that describe the others.
fn arguments(command: &Command, first_uses: &mut FirstUses) -> String {
    let mut rows = String::new();
    let mut shared: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for arg in command.get_arguments() {
        if arg.is_hide_set() || arg.is_global_set() || arg.get_id() == "help" {
            continue;
        }
        let row = row(arg);
        match first_uses.get(&row) {
            Some(first) if row.len() >= SHARED_ROW_BYTES_MIN => {
                let label = arg.get_long().map_or_else(|| format!("`{arg}`"), |long| format!("`--{long}`"));
                shared.entry(first.clone()).or_default().push(label);
            }
            _ => {
                rows += &row;
                first_uses.insert(row, name(command).to_owned());
            }
        }
    }
    let mut text = table(&rows);
    for (first, labels) in shared {
        writeln!(text, "\n{} describes {}.", link(&first), labels.join(", ")).unwrap();
    }
    text
}

fn table(rows: &str) -> String {
    if rows.is_empty() { String::new() } else { format!("\n| Argument | Description |\n|---|---|\n{rows}") }
}

fn row(arg: &Arg) -> String {
    let mut help = cell(arg.get_long_help().or(arg.get_help()));
    if let (true, [default]) = (arg.get_action().takes_values(), arg.get_default_values())
        && !default.is_empty()
    {
        write!(help, " [default: {}]", default.to_string_lossy()).unwrap();
    }
    format!("| `{}` | {help} |\n", arg.to_string().replace('|', "\\|"))
}

/// Joins the paragraphs of a help text into one table cell. Panics if the help is missing.
fn cell(help: Option<&StyledStr>) -> String {
    let help = help.expect("every command and argument has a help text").to_string().replace('|', "\\|");
    match help.split_once("\n\n") {
        Some((summary, rest)) => format!("{} {}", sentence(summary), rest.replace("\n\n", " ")),
        None => help,
    }
}

fn sentence(text: &str) -> String {
    format!("{}.", text.trim_end_matches('.'))
}

#[test]
fn cli_reference_is_current() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/reference/cli.md");
    let page = render();
    if std::env::var_os("SUSTAIN_WRITE_FIXTURE").is_some() {
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(&path, &page).unwrap();
    }
    let current = std::fs::read_to_string(&path).unwrap_or_default();
    let difference = page.lines().zip(current.lines()).find(|(expected, found)| expected != found);
    assert!(
        current == page,
        "docs/reference/cli.md is out of date; run `{UPDATE}`\nfirst difference: {difference:#?}"
    );
}

#[test]
fn the_short_help_of_service_create_fits_on_a_screen() {
    let help = Cli::command().try_get_matches_from(["snapctl", "service", "create", "-h"]).unwrap_err();
    let help = help.to_string();
    assert!(help.lines().count() <= 30 && help.contains("--compose"), "{help}");
}
