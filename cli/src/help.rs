//! The top-level help, which groups the commands by task. clap itself can only print them as one list.

use clap::Command;

/// The heading of each group, and the names of its commands.
const GROUPS: [(&str, &[&str]); 7] = [
    ("Main commands", &["init", "service", "status", "usage", "doctor", "demo"]),
    (
        "Cluster commands",
        &[
            "invite",
            "join",
            "remove",
            "drain",
            "undrain",
            "address",
            "notify",
            "time-zone",
            "allow",
            "node",
            "upgrade",
            "key",
            "plan",
        ],
    ),
    ("Guest commands", &["console", "exec", "shell", "logs", "move", "copy", "shrink"]),
    (
        "Recovery commands",
        &[
            "restore",
            "versions",
            "rollback",
            "export",
            "drill",
            "resolve",
            "declare-lost",
            "archive",
            "recover",
        ],
    ),
    ("Snapshot commands", &["log", "pin", "pins", "unpin", "ls", "cp", "diff", "mount", "cat"]),
    ("Store commands", &["push", "gather", "rebase", "gc", "verify"]),
    ("Shell commands", &["completions"]),
];

/// Replaces the list of commands in the help of `root` with the groups.
pub(crate) fn grouped(root: Command) -> Command {
    let header = root.get_styles().get_header();
    let literal = root.get_styles().get_literal();
    let width = GROUPS.iter().flat_map(|(_, names)| *names).map(|name| name.len()).max().unwrap_or(0);
    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n".to_owned();
    for (heading, names) in GROUPS {
        template += &format!("\n{header}{heading}:{header:#}\n");
        for name in names {
            let about = root.find_subcommand(name).and_then(Command::get_about).cloned().unwrap_or_default();
            template += &format!("  {literal}{name:width$}{literal:#}  {about}\n");
        }
    }
    template += "\n`snapctl help COMMAND` describes a command.\n";
    template += &format!("\n{header}Options:{header:#}\n{{options}}{{after-help}}");
    root.help_template(template)
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;
    use crate::args::Cli;

    /// The manual page and the reference list the commands in the order of their declaration.
    #[test]
    fn the_groups_list_every_visible_command_in_its_declared_order() {
        let root = Cli::command();
        let visible = root.get_subcommands().filter(|command| !command.is_hide_set());
        let declared: Vec<&str> = visible.map(Command::get_name).collect();
        assert_eq!(GROUPS.map(|(_, names)| names).concat(), declared);
    }
}
