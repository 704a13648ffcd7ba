//! Logic: turns Docker's list of containers into the line of JSON that the nodes read.
//!
//! This program can use no library, so it finds the few fields by their keys. A key with its quotes cannot occur within
//! a JSON string, where quotes are escaped.

const CONTAINERS_MAX: usize = 128;
const NAME_CHARS_MAX: usize = 64;

/// Returns the ID and the remaining fields of each container in a response.
fn containers(response: &str) -> impl Iterator<Item = (&str, &str)> {
    let pieces = response.split(r#","Names":[""#);
    // The ID comes directly before the names.
    pieces.clone().map(|before| field(before, "Id").unwrap_or_default()).zip(pieces.skip(1))
}

/// Whether a response lists a container as running whose process has ended.
pub(crate) fn is_outdated(response: &str, has_process: impl Fn(&str) -> bool) -> bool {
    containers(response)
        .any(|(id, container)| field(container, "State") == Some("running") && !has_process(id))
}

/// Describes the containers in a response to `GET /containers/json`. `servers` has one line for each Compose service
/// that is meant to keep running. In a guest that `is_shared` by several projects, a name begins with its project.
pub(crate) fn describe(
    response: &str,
    servers: &str,
    is_shared: bool,
    has_process: impl Fn(&str) -> bool,
) -> String {
    let mut all = Vec::new();
    for (id, container) in containers(response) {
        let is_in_project = field(container, "com.docker.compose.oneoff") == Some("False");
        let project = field(container, "com.docker.compose.project");
        let name = match (project, field(container, "com.docker.compose.service")) {
            (Some(project), Some(service)) if is_in_project && is_shared => format!("{project}/{service}"),
            (_, Some(service)) if is_in_project => service.to_owned(),
            _ => container.split('"').next().unwrap_or_default().trim_start_matches('/').to_owned(),
        };
        let docker_state = field(container, "State").unwrap_or("unknown");
        // What an operator's `docker run` or `compose run` has left behind is no part of the application.
        if !is_in_project && docker_state != "running" {
            continue;
        }
        let status = field(container, "Status").unwrap_or_default();
        let is_server = servers.lines().any(|server| server == name);
        let state = match docker_state {
            "running" if is_server && !has_process(id) => "stopped",
            "running" if status.ends_with("(healthy)") => "healthy",
            "running" if status.ends_with("(unhealthy)") => "unhealthy",
            "running" if status.ends_with("starting)") => "starting",
            "exited" if !status.starts_with("Exited (0)") => "failed",
            "exited" if is_server => "stopped",
            state => state,
        };
        all.push((name, state));
    }
    for server in servers.lines() {
        if all.iter().all(|(name, _)| *name != server) {
            all.push((server.to_owned(), "missing"));
        }
    }
    // The limit must not hide a container that needs attention.
    all.sort_by_key(|(_, state)| matches!(*state, "running" | "healthy" | "exited"));
    all.truncate(CONTAINERS_MAX);
    let mut objects: Vec<String> = all
        .iter()
        .map(|(name, state)| format!(r#"{{"name":"{}","state":"{}"}}"#, plain(name), plain(state)))
        .collect();
    objects.sort();
    format!("[{}]", objects.join(","))
}

/// Returns the last string with this key. The labels, which can have any key, come before Docker's own state.
fn field<'a>(container: &'a str, key: &str) -> Option<&'a str> {
    container.rsplit_once(&format!(r#""{key}":""#))?.1.split('"').next()
}

/// Keeps the slash and the characters that Docker allows in a name, none of which JSON escapes.
fn plain(text: &str) -> String {
    text.chars()
        .filter(|it| it.is_ascii_alphanumeric() || "_.-/".contains(*it))
        .take(NAME_CHARS_MAX)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn response(oneoff: &str, state: &str, status: &str) -> String {
        let labels = format!(
            r#""State":"é,\"Names\":[\"","com.docker.compose.oneoff":"{oneoff}","com.docker.compose.service":"web""#
        ) + r#","com.docker.compose.project":"app""#;
        format!(
            r#"[{{"Id":"1","Names":["/app-web-1"],"Labels":{{{labels}}},"State":"{state}","Status":"{status}"}}]"#
        )
    }

    #[test]
    fn a_server_that_has_ended_differs_from_a_job_that_has() {
        for (oneoff, state, status, servers, shown) in [
            ("False", "running", "Up 1 second (health: starting)", "", "starting"),
            ("False", "running", "Up 1 minute (unhealthy)", "", "unhealthy"),
            ("False", "running", "Up 2 minutes (healthy)", "web\n", "healthy"),
            ("False", "exited", "Exited (137) 1 second ago", "", "failed"),
            ("False", "exited", "Exited (0) 1 second ago", "", "exited"),
            ("False", "exited", "Exited (0) 1 second ago", "web\n", "stopped"),
            ("True", "exited", "Exited (1) 1 second ago", "web\n", "missing"),
        ] {
            let expected = format!(r#"[{{"name":"web","state":"{shown}"}}]"#);
            assert_eq!(describe(&response(oneoff, state, status), servers, false, |_| true), expected);
        }
    }

    #[test]
    fn a_service_does_not_stand_in_for_its_namesake_in_another_project() {
        let described = describe(&response("False", "running", "Up"), "app/web\nwiki/web\n", true, |_| true);
        assert_eq!(
            described,
            r#"[{"name":"app/web","state":"running"},{"name":"wiki/web","state":"missing"}]"#
        );
    }

    #[test]
    fn a_server_without_a_process_has_stopped_before_docker_says_so() {
        let stale = response("False", "running", "Up 2 minutes (healthy)");
        assert_eq!(describe(&stale, "web\n", false, |id| id != "1"), r#"[{"name":"web","state":"stopped"}]"#);
        assert!(is_outdated(&stale, |id| id != "1"));
        assert!(!is_outdated(&stale, |id| id == "1"));
        assert!(!is_outdated(&response("False", "exited", "Exited (1) 1 second ago"), |_| false));
    }

    #[test]
    fn a_truncated_response_never_shows_a_failed_container_as_working() {
        let whole = response("False", "exited", "Exited (1) 1 second ago");
        for (end, _) in whole.char_indices() {
            let described = describe(&whole[..end], "web\n", false, |_| true);
            assert!(described.contains("web") && !described.contains("exited"), "{described}");
        }
    }
}
