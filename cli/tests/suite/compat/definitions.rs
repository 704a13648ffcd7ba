//! Observes the command line and the configuration file through what their parsers report.

use std::path::Path;

use super::surface::Surface;
use crate::support::{Bench, run_of};

/// Every command, argument and flag in the help, and whether the flag takes a value.
pub(super) fn commands(program: &Path) -> Surface {
    let mut surface = Surface::default();
    // This option is hidden, because the command refuses it with an explanation.
    let hidden = ["service", "create", "--secret-file", "FILE", "--help"];
    if run_of(program).args(hidden).output().unwrap().status.success() {
        surface.add("snapctl service create --secret-file <value>".to_owned());
    }
    // `disk-server` is hidden.
    let mut pending = vec![vec![], vec!["disk-server".to_owned()]];
    while let Some(words) = pending.pop() {
        let output = run_of(program).args(&words).arg("--help").output().unwrap();
        assert!(output.status.success(), "{words:?}: {output:?}");
        let command = ["snapctl", &words.join(" ")].join(" ").trim().to_owned();
        let (mut section, mut position) = ("", 0);
        for line in std::str::from_utf8(&output.stdout).unwrap().lines().filter(|line| !line.is_empty()) {
            let indent = line.len() - line.trim_start().len();
            // The description follows two spaces, or is on lines that are indented further.
            let item = line.trim_start().split("  ").next().unwrap_or("");
            match (section, indent) {
                // The top-level help has several groups of commands.
                (_, 0) if line.ends_with(" commands:") => section = "Commands:",
                (_, 0) => section = line,
                ("Commands:", 2) if item != "help" => pending.push([&words[..], &[item.to_owned()]].concat()),
                ("Arguments:", 2) => {
                    position += 1;
                    // An argument that becomes optional still accepts every call, but not the reverse.
                    surface.add(format!("{command} <required argument {position}>"));
                    if item.starts_with('[') {
                        surface.add(format!("{command} <optional argument {position}>"));
                    }
                }
                (_, 2 | 6) if item.starts_with('-') => {
                    let value = if item.contains('<') { " <value>" } else { "" };
                    for flag in item.split([',', ' ']).filter(|word| word.starts_with('-')) {
                        surface.add(format!("{command} {flag}{value}"));
                    }
                }
                _ => {}
            }
        }
    }
    surface
}

/// Every key of every table, and the enumerated values. The parser lists them when it refuses an unknown one.
pub(super) fn config_keys(program: &Path) -> Surface {
    let (bench, mut surface) = (Bench::new(), Surface::default());
    let mut refuse = |name: &str, text: String| {
        let config = bench.write("config.toml", text.as_bytes());
        let output = run_of(program).args(["service", "ls", "--config"]).arg(config).output().unwrap();
        let error = String::from_utf8(output.stderr).unwrap();
        let (_, expected) = error.split_once(", expected ").unwrap_or_else(|| panic!("{name}: {error}"));
        for word in expected.lines().next().unwrap().split('`').skip(1).step_by(2) {
            surface.add(format!("{name} {word}"));
        }
    };
    refuse("(top)", "unknown = 1".to_owned());
    for table in ["[dns]", "[timing]", "[overlay]", "[scrub]", "[share]", "[[nodes]]", "[[services]]"] {
        refuse(table, format!("{table}\nunknown = 1"));
    }
    for table in [
        "[[services.forwards]]",
        "[services.vm]",
        "[services.probe]",
        "[services.merge]",
        "[services.command]",
    ] {
        refuse(table, format!("[[services]]\n{table}\nunknown = 1"));
    }
    for (table, key) in [("[timing]", "profile"), ("[[services]]", "driver"), ("[[services]]", "election")] {
        refuse(&format!("{table} {key} ="), format!("{table}\n{key} = \"unknown\""));
    }
    // A release without these keys lists the keys that it has instead.
    refuse("[[services.udp-forwards]]", "[[services]]\n[[services.udp-forwards]]\nunknown = 1".to_owned());
    for key in ["durability", "client-addresses"] {
        refuse(&format!("[[services]] {key} ="), format!("[[services]]\n{key} = \"unknown\""));
    }
    surface
}
