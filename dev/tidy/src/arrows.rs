//! Dependencies between crates go one way: proto ← store ← gossip ← node ← cli. `ARROWS` has the full graph.

use toml::{Table, Value};

use crate::{Finding, Source};

/// Each crate's directory, and the crates that it may depend on, which are listed before it. Any crate may use
/// `testkit` as a dev-dependency.
const ARROWS: [(&str, &[&str]); 20] = [
    ("base", &[]),
    ("proto", &[]),
    ("dev/tidy", &[]),
    ("dev/testkit", &[]),
    ("vmdriver/preload", &[]),
    ("appliance/guest", &[]),
    ("store/seal", &[]),
    ("store", &["base", "proto", "seal"]),
    ("gossip/mesh", &["base", "proto", "store"]),
    ("gossip", &["base", "proto", "store", "mesh"]),
    ("archive", &["base", "proto", "store"]),
    ("log", &["base", "proto", "seal", "store"]),
    ("failover", &["proto", "store", "log"]),
    ("gateway", &[]),
    ("vmdriver", &["base", "proto", "store", "gateway"]),
    ("store/inspect", &["base", "proto", "store"]),
    (
        "node",
        &["base", "proto", "store", "gossip", "archive", "log", "gateway", "failover", "vmdriver", "inspect"],
    ),
    ("dev/bench", &["base", "proto", "store", "seal", "gossip", "failover", "vmdriver", "node"]),
    (
        "dev/fuzz",
        &[
            "base", "proto", "store", "gossip", "archive", "log", "gateway", "failover", "vmdriver",
            "inspect", "node",
        ],
    ),
    ("cli", &["base", "proto", "store", "gossip", "archive", "failover", "vmdriver", "inspect", "node"]),
];

/// A package is named after its directory, with this prefix.
const PREFIX: &str = "sustain-";

/// Checks a crate's `Cargo.toml` for its name, the workspace's lints and forbidden dependencies. The
/// workspace's `Cargo.toml` must list exactly the known crates.
#[must_use]
pub fn check_arrows(source: &Source) -> Vec<Finding> {
    let Some(folder) = source.path.strip_suffix("Cargo.toml") else { return Vec::new() };
    let folder = folder.trim_end_matches('/');
    let manifest: Table = match source.text.parse() {
        Ok(manifest) => manifest,
        Err(error) => return vec![source.finding(None, format!("does not parse: {error}"))],
    };
    if folder.is_empty() {
        check_workspace(source, &manifest)
    } else if manifest.contains_key("workspace") {
        // A separate workspace, which this one never builds.
        Vec::new()
    } else {
        check_crate(source, folder, &manifest)
    }
}

fn check_workspace(source: &Source, manifest: &Table) -> Vec<Finding> {
    let members = manifest.get("workspace").and_then(|workspace| workspace.get("members"));
    let mut members: Vec<&str> =
        members.and_then(Value::as_array).into_iter().flatten().filter_map(Value::as_str).collect();
    let mut known = ARROWS.map(|(name, _)| name);
    members.sort_unstable();
    known.sort_unstable();
    if members == known {
        return Vec::new();
    }
    let what = format!("the workspace has {members:?}, dev/tidy/src/arrows.rs knows {known:?}");
    vec![source.finding(None, what)]
}

fn check_crate(source: &Source, folder: &str, manifest: &Table) -> Vec<Finding> {
    let Some((_, allowed)) = ARROWS.iter().find(|(name, _)| *name == folder) else {
        return vec![source.finding(None, "the crate is missing from dev/tidy/src/arrows.rs")];
    };
    let mut findings = Vec::new();
    let package = manifest.get("package").and_then(|package| package.get("name")).and_then(Value::as_str);
    let expected = format!("{PREFIX}{}", short_name(folder));
    if package != Some(&expected) {
        findings.push(source.finding(None, format!("the crate in {folder}/ must be called {expected}")));
    }
    let lints = manifest.get("lints").and_then(|lints| lints.get("workspace")).and_then(Value::as_bool);
    if lints != Some(true) {
        findings.push(source.finding(None, "must use the workspace's lints: [lints] workspace = true"));
    }
    for name in siblings(manifest) {
        if !allowed.contains(&name.as_str()) {
            findings.push(source.finding(None, format!("{folder} must not depend on {name}")));
        }
    }
    findings
}

fn short_name(folder: &str) -> &str {
    folder.rsplit('/').next().unwrap_or(folder)
}

/// The workspace crates that a manifest depends on, in any table.
fn siblings(manifest: &Table) -> Vec<String> {
    let mut names = Vec::new();
    for (key, value) in manifest {
        let Some(table) = value.as_table() else { continue };
        if key.ends_with("dependencies") {
            for (name, dependency) in table {
                // A dependency may be renamed; `package` then has its real name.
                let package = dependency.get("package").and_then(Value::as_str).unwrap_or(name);
                let is_testkit = key == "dev-dependencies" && package == "sustain-testkit";
                names.extend(package.strip_prefix(PREFIX).filter(|_| !is_testkit).map(str::to_owned));
            }
        } else if key == "target" {
            names.extend(table.values().filter_map(Value::as_table).flat_map(siblings));
        }
    }
    names
}

#[cfg(test)]
mod tests {
    use super::*;

    fn count(folder: &str, dependencies: &str) -> usize {
        let head =
            format!("[package]\nname = \"sustain-{}\"\n[lints]\nworkspace = true\n", short_name(folder));
        check_arrows(&Source::new(format!("{folder}/Cargo.toml"), head + dependencies)).len()
    }

    #[test]
    fn arrows_have_no_cycle() {
        for (position, (name, allowed)) in ARROWS.iter().enumerate() {
            for other in *allowed {
                let before = ARROWS[..position].iter().any(|(earlier, _)| short_name(earlier) == *other);
                assert!(before, "{name} depends on {other}, which is listed after it");
            }
        }
    }

    #[test]
    fn allowed_dependencies_are_accepted() {
        assert_eq!(count("store", "[dev-dependencies]\nsustain-testkit.workspace = true\n"), 0);
        assert_eq!(count("proto", "[dependencies]\nserde = \"1\"\n"), 0);
        assert_eq!(count("node", "[dependencies]\nsustain-gossip.workspace = true\n"), 0);
        assert_eq!(count("cli", "[dev-dependencies]\nsustain-store = { path = \"../store\" }\n"), 0);
    }

    #[test]
    fn forbidden_dependencies_are_found_in_every_table() {
        assert_eq!(count("store", "[dependencies]\nsustain-testkit.workspace = true\n"), 1);
        assert_eq!(count("proto", "[dependencies]\nsustain-store.workspace = true\n"), 1);
        assert_eq!(count("store", "[dev-dependencies]\nsustain-gossip.workspace = true\n"), 1);
        assert_eq!(count("gossip", "[build-dependencies]\nsustain-vmdriver.workspace = true\n"), 1);
        assert_eq!(
            count("vmdriver", "[target.'cfg(unix)'.dependencies]\nsustain-gossip.workspace = true\n"),
            1
        );
        assert_eq!(
            count("store", "[dependencies]\nother = { package = \"sustain-node\", path = \"x\" }\n"),
            1
        );
        assert_eq!(count("dev/tidy", "[dependencies]\nsustain-proto.workspace = true\n"), 1);
        assert_eq!(count("proto", "[dev-dependencies]\nsustain-proto.workspace = true\n"), 1);
        assert_eq!(count("unheard-of", ""), 1);
    }

    #[test]
    fn name_and_lints_are_checked() {
        let named = |text: &str| check_arrows(&Source::new("proto/Cargo.toml", text)).len();
        assert_eq!(named("[package]\nname = \"sustain-proto\"\n"), 1);
        assert_eq!(named("[package]\nname = \"proto\"\n[lints]\nworkspace = true\n"), 1);
        assert_eq!(named("not a manifest"), 1);
    }

    #[test]
    fn the_workspace_must_list_the_known_crates() {
        let names = ARROWS.map(|(name, _)| format!("\"{name}\""));
        let count = |names: &[String]| {
            let text = format!("[workspace]\nmembers = [{}]\n", names.join(", "));
            check_arrows(&Source::new("Cargo.toml", text)).len()
        };
        assert_eq!(count(&names), 0);
        assert_eq!(count(&names[1..]), 1);
    }
}
