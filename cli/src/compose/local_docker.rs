//! Asks this machine's Docker for a project's volumes.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::Command;

use serde_json::Value;
use sustain_node::exit;
use sustain_node::operations::Failure;

use crate::host::{Host, QUERY_TIMEOUT};

pub(super) const STOP_FIRST: &str = "stop the application first, for example with `docker compose stop`";

/// Docker names an anonymous volume by this many hexadecimal digits.
const ANONYMOUS_NAME_CHARS: usize = 64;

/// A volume without a name, and the container that has it.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Anonymous {
    pub(super) service: String,
    pub(super) target: String,
    pub(super) id: String,
}

fn ask(host: &Host, words: &[&str]) -> Result<String, Failure> {
    Ok(host.run(Command::new("docker").args(words), QUERY_TIMEOUT, "Docker")?.data)
}

/// Returns the directory of a volume, unless a container uses it.
pub(super) fn directory(host: &Host, name: &str) -> Result<PathBuf, Failure> {
    let described = ask(host, &["volume", "inspect", "--", name]).map_err(|failure| {
        failure.with_hint(
            "`docker volume ls` lists Docker's volumes, and --import-volume NAME=docker:VOLUME names another; without \
             --import-volumes, the volumes that you do not name start empty",
        )
    })?;
    let users = ask(host, &["ps", "--format={{.Names}}", &format!("--filter=volume={name}")])?;
    if let Some(container) = users.lines().next() {
        return Err(
            Failure::new(exit::BUSY, format!("the container {container} uses it")).with_hint(STOP_FIRST)
        );
    }
    let described: Value = serde_json::from_str(&described).unwrap_or_default();
    let volume = &described[0];
    // The directory of any other volume is empty while no container runs.
    let is_plain = volume["Driver"] == "local" && volume["Options"]["device"].is_null();
    match volume["Mountpoint"].as_str() {
        Some(path) if is_plain => Ok(path.into()),
        _ => Err(Failure::new(exit::USAGE, format!("Docker keeps {name} on a device or with a plugin"))
            .with_hint("name the directory that has its files, as in --import-volume NAME=PATH")),
    }
}

/// Lists the anonymous volumes of a project's containers.
pub(super) fn anonymous_volumes(host: &Host, project: &str) -> Result<Vec<Anonymous>, Failure> {
    let filter = format!("--filter=label=com.docker.compose.project={project}");
    let ids =
        ask(host, &["ps", "--all", "--quiet", &filter, "--filter=label=com.docker.compose.oneoff=False"])?;
    if ids.trim().is_empty() {
        return Ok(Vec::new());
    }
    let words =
        Vec::from_iter(["inspect", "--type=container", "--"].into_iter().chain(ids.split_whitespace()));
    let containers = serde_json::from_str(&ask(host, &words)?)
        .map_err(|error| Failure::new(exit::FAILURE, format!("cannot read Docker's answer: {error}")))?;
    Ok(anonymous_among(containers))
}

fn anonymous_among(mut containers: Vec<Value>) -> Vec<Anonymous> {
    // A container with `volumes_from` also lists the volumes of the other one, to which they belong.
    containers.sort_by_key(|container| container["HostConfig"]["VolumesFrom"].as_array().map_or(0, Vec::len));
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let mut seen = BTreeSet::new();
    let mut found = Vec::new();
    for container in &containers {
        for mount in container["Mounts"].as_array().into_iter().flatten() {
            let id = text(&mount["Name"]);
            let is_anonymous =
                id.len() == ANONYMOUS_NAME_CHARS && id.chars().all(|it| it.is_ascii_hexdigit());
            if mount["Type"] == "volume" && is_anonymous && seen.insert(id.clone()) {
                let service = text(&container["Config"]["Labels"]["com.docker.compose.service"]);
                found.push(Anonymous { service, target: text(&mount["Destination"]), id });
            }
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_borrowed_volume_belongs_to_the_container_that_lends_it() {
        let id = "f".repeat(ANONYMOUS_NAME_CHARS);
        let container = |service: &str, from: Value| {
            json!({
                "Config": { "Labels": { "com.docker.compose.service": service } },
                "HostConfig": { "VolumesFrom": from },
                "Mounts": [
                    { "Type": "volume", "Name": id, "Destination": "/db" },
                    { "Type": "volume", "Name": "shop_files", "Destination": "/files" },
                ],
            })
        };
        let found = anonymous_among(vec![container("backup", json!(["db"])), container("db", Value::Null)]);
        assert_eq!(found, [Anonymous { service: "db".to_owned(), target: "/db".to_owned(), id }]);
    }
}
