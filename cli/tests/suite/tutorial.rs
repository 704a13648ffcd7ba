//! Runs the commands of docs/guide/tutorial.md in one shell, and compares their output with the page.

use std::fs;
use std::os::unix::fs::symlink;

use crate::support::{PROGRAM, guest, run_of};

const PAGE: &str = include_str!("../../../docs/guide/tutorial.md");

/// The shell prints this after each command that has succeeded.
const SEPARATOR: &str = "@@ done @@";

struct Step {
    command: String,
    shown: Vec<&'static str>,
}

fn steps() -> Vec<Step> {
    let mut steps: Vec<Step> = Vec::new();
    let blocks = PAGE.split("```console\n").skip(1).map(|rest| rest.split("```").next().unwrap());
    for line in blocks.flat_map(str::lines) {
        if let Some(command) = line.strip_prefix("$ ") {
            steps.push(Step { command: command.to_owned(), shown: Vec::new() });
            continue;
        }
        let step = steps.last_mut().unwrap();
        if step.command.ends_with('\\') {
            step.command.pop();
            step.command.push_str(line);
        } else {
            step.shown.push(line);
        }
    }
    steps
}

#[test]
#[ignore = "needs root; make test-vm runs it"]
fn guest_does_what_the_tutorial_shows() {
    let checkout = tempfile::tempdir().unwrap();
    fs::create_dir_all(checkout.path().join("target/debug")).unwrap();
    symlink(PROGRAM, checkout.path().join("target/debug/snapctl")).unwrap();
    symlink(guest(), checkout.path().join("target/guest")).unwrap();
    let steps = steps();
    let mut lines = vec!["exec 2>&1; set -e; ip link set lo up".to_owned()];
    lines.extend(steps.iter().map(|step| format!("{}\necho {SEPARATOR}", step.command)));
    // The namespaces keep the page's fixed ports free, and end all processes with the shell.
    let output = run_of("timeout".as_ref())
        .args(["--signal=KILL", "480", "unshare", "--net", "--pid", "--mount-proc", "--kill-child"])
        .args(["bash", "-c", &lines.join("\n")])
        .current_dir(checkout.path())
        .env("TMPDIR", checkout.path())
        .output()
        .unwrap();
    let printed = String::from_utf8(output.stdout).unwrap();
    assert!(output.status.success(), "{printed}{}", String::from_utf8_lossy(&output.stderr));
    assert_eq!(printed.matches(SEPARATOR).count(), steps.len(), "{printed}");
    for (step, mut rest) in steps.iter().zip(printed.split(SEPARATOR)) {
        for fragment in step.shown.iter().flat_map(|line| line.split('…')) {
            let found = rest.split_once(fragment);
            assert!(found.is_some(), "`{}` has not printed `{fragment}`:\n{printed}", step.command);
            rest = found.unwrap().1;
        }
    }
    let boots: Vec<&str> = printed.split("\"boot_id\":").skip(1).map(|rest| &rest[..38]).collect();
    assert!(boots.len() > 2 && boots.iter().all(|boot| *boot == boots[0]), "{printed}");
}
