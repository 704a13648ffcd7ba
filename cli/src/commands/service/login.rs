//! Warns of options that keep the keys of `--ssh-key` from working.

use std::fs::File;
use std::io::Read;
use std::path::Path;

use sustain_node::config::ServiceSettings;
use sustain_proto::human::decode_text;

use super::changed::SSH_PORT;

/// How much user data is examined, which is as much as a seed can hold.
const EXAMINED_BYTES_MAX: u64 = 4 << 20;

/// Explains why the SSH keys of a new service will probably let nobody log in.
pub(super) fn obstacle(service: &ServiceSettings, user_data: Option<&Path>) -> Option<&'static str> {
    let ssh = service.forwards.iter().find(|forward| forward.guest_port.get() == SSH_PORT);
    if ssh.is_some_and(|forward| service.uses_proxy_protocol(forward.guest_port)) {
        return Some("OpenSSH rejects the header that --proxy-protocol 22 sends");
    }
    match (user_data, ssh) {
        // User data may move the SSH server to another port, so it needs no forward to the usual one.
        (Some(path), _) => obstacle_in(&read_again(path)?),
        (None, None) => {
            Some("no port leads to the guest's port 22; `service set --forward 2222:22` adds one")
        }
        (None, Some(_)) => None,
    }
}

/// Reads user data that is text in a regular file. A pipe has already been emptied into the seed.
fn read_again(path: &Path) -> Option<String> {
    if !path.is_file() {
        return None;
    }
    let mut bytes = Vec::new();
    File::open(path).ok()?.take(EXAMINED_BYTES_MAX).read_to_end(&mut bytes).ok()?;
    decode_text(&bytes).ok()
}

fn obstacle_in(user_data: &str) -> Option<&'static str> {
    if !user_data.trim_start().trim_start_matches("---\n").starts_with("#cloud-config") {
        return None;
    }
    let is_off =
        |key| words_of(user_data, key).is_some_and(|words| matches!(words[..], ["false" | "False" | "no"]));
    if is_off("allow_public_ssh_keys") {
        return Some("the user data turns `allow_public_ssh_keys` off");
    }
    let users = words_of(user_data, "users")?;
    // cloud-init also gives the keys to the user that `user` names, and to root.
    if users.contains(&"default") || words_of(user_data, "user").is_some() || is_off("disable_root") {
        return None;
    }
    Some(
        "the keys are for the default user, which `users:` in the user data removes; add `- default` to that list",
    )
}

/// The words in the value of a top-level key, without comments. Only the usual layout of YAML is recognized.
fn words_of<'a>(yaml: &'a str, key: &str) -> Option<Vec<&'a str>> {
    let mut lines = yaml.lines().map(|line| line.split_once('#').map_or(line, |(code, _)| code));
    let first = lines.find_map(|line| line.strip_prefix(key)?.strip_prefix(':'))?;
    let rest = lines.take_while(|line| line.is_empty() || line.starts_with([' ', '-']));
    let words =
        std::iter::once(first).chain(rest).flat_map(|line| line.split([' ', ',', ':', '[', ']', '"', '\'']));
    Some(words.filter(|word| !word.is_empty()).collect())
}

#[cfg(test)]
mod tests {
    use sustain_node::config::ServiceConfig;

    use super::*;

    fn service(port: u16) -> ServiceSettings {
        let text = format!(
            "name = 'a'\nfirst-server = 'a'\nforwards = [{{ listen = '0.0.0.0:1', guest-port = {port} }}]"
        );
        toml::from_str::<ServiceConfig>(&text).unwrap().into()
    }

    #[test]
    fn ssh_keys_need_a_plain_forward() {
        assert!(obstacle(&service(80), None).unwrap().contains("--forward"));
        let mut service = service(22);
        assert_eq!(obstacle(&service, None), None);
        service.options.proxy_protocol.push(22.try_into().unwrap());
        assert!(obstacle(&service, None).unwrap().contains("--proxy-protocol"));
    }

    #[test]
    fn user_data_can_cancel_ssh_keys() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for (yaml, cancels) in [
            ("users:\n  - name: ann", true),
            ("users:\r\n# - default\r\n- name: ann\r\nlocale: default", true),
            ("users: []", true),
            ("allow_public_ssh_keys: false # why", true),
            ("users:\n- name: ann\n\n# why\n- default", false),
            ("users: [ann, 'default']", false),
            ("user: ann\nusers: [bob]", false),
            ("users: []\ndisable_root: false", false),
            ("chpasswd:\n  users:\n    - name: ann", false),
        ] {
            std::fs::write(&file, format!("#cloud-config\n{yaml}\n")).unwrap();
            assert_eq!(obstacle(&service(22), Some(file.path())).is_some(), cancels, "{yaml}");
        }
        assert_eq!(obstacle_in("#!/bin/sh\ncat <<END\nusers: []\nEND"), None);
    }
}
