//! Observes the commands that need no daemon.

use std::fs;
use std::path::Path;

use super::surface::Surface;
use crate::support::{Bench, files_below, flip, noise, patch, run_of};

pub(super) fn observe(program: &Path) -> Surface {
    let (bench, mut surface) = (Bench::new(), Surface::default());
    let mut run = |note: &str, line: &str| {
        let mut command = run_of(program);
        command.current_dir(bench.path("")).args(line.split(' '));
        surface.run(&format!("{line}{note}"), &mut command)
    };
    let state = bench.write("state", &noise(1, 300_000));
    run(" (no store)", "--store s log a");
    run("", "--store s push a");
    for round in 0..3 {
        patch(&state, round * 70_000, &noise(round + 2, 5_000));
        run("", "--store s push a --region r=state");
    }
    for line in [
        "log a",
        "log unknown",
        "gather a@latest --to out",
        "diff a@-1 a@latest",
        "pin a@-1 --name p",
        "pins",
        "gc a --keep-last 1 --dry-run",
        "rebase a --dry-run",
        "rebase a",
        "unpin p",
        "gc --keep-last 1",
        "key list",
        "key export a --to secret",
        "key change a",
        "rebase a",
        "verify",
    ] {
        run("", &format!("--store s {line}"));
    }

    fs::rename(bench.path("s/keys"), bench.path("keys")).unwrap();
    run(" (no key)", "--store s gather a@latest --to keyless");
    fs::remove_dir_all(bench.path("s/keys")).ok();
    fs::rename(bench.path("keys"), bench.path("s/keys")).unwrap();
    files_below(&bench.path("s/packs")).iter().for_each(|pack| flip(pack));
    run(" (damaged)", "--store s gather a@latest --to damaged");
    run(" (damaged)", "--store s verify");

    run("", "plan --nodes 12 --changes 2 --data 1GiB --upload 1MiB");
    run("", "init --cluster c --nodes 3 --dir c");
    run(" (no daemon)", "status --config c/node-1/config.toml");
    let service = "b --kernel missing --accel tcg --forward 8080 --config c/node-1/config.toml";
    run("", &format!("service add {service} --force"));
    for line in ["service check", "service ls", "service rm b"] {
        run("", &format!("{line} --config c/node-1/config.toml"));
    }
    // With today's defaults there is no warning, so a weaker service shows that field under the recorded names.
    let add = format!("service add {service} --force");
    for (line, option) in
        [(add.as_str(), Some("--tolerance=5")), ("service check --config c/node-1/config.toml", None)]
    {
        surface.run(line, run_of(program).current_dir(bench.path("")).args(line.split(' ')).args(option));
    }
    surface
}
