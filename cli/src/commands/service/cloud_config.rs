//! Logic: checks the YAML of a cloud-config, and finds the settings in it that cancel SSH keys.

use std::collections::BTreeMap;

use saphyr_parser::{Event, Parser};

/// The scalars under each top-level key. Aliases are not expanded, so the size is linear in that of the input.
#[derive(Debug, Default)]
pub(super) struct CloudConfig(BTreeMap<String, Vec<String>>);

impl CloudConfig {
    /// Parses user data. Other kinds than a plain cloud-config have no keys. An error does not quote the input, which
    /// may hold passwords.
    pub(super) fn parse(user_data: &[u8]) -> Result<Self, String> {
        let mut config = Self::default();
        let Ok(text) = std::str::from_utf8(user_data) else { return Ok(config) };
        if !text.split_whitespace().next().is_some_and(|word| word.eq_ignore_ascii_case("#cloud-config")) {
            return Ok(config);
        }
        let mut depth = 0_usize;
        let mut has_document = false;
        // This is the top-level key whose value is being read.
        let mut key: Option<String> = None;
        for event in Parser::new_from_str(text) {
            let (event, span) = event.map_err(|error| {
                format!("line {} is not valid YAML: {}", error.marker().line(), error.info())
            })?;
            let line = span.start.line();
            match event {
                Event::DocumentStart(..) if has_document => {
                    return Err(format!("line {line} begins a second document"));
                }
                Event::DocumentStart(..) => has_document = true,
                Event::Scalar(..) | Event::SequenceStart(..) if depth == 0 => {
                    return Err(format!("line {line} must have the form `key: value`"));
                }
                Event::MappingStart(..) | Event::SequenceStart(..) => depth += 1,
                Event::MappingEnd | Event::SequenceEnd => depth = depth.saturating_sub(1),
                Event::Scalar(name, ..) if depth == 1 && key.is_none() => {
                    if config.0.insert(name.to_string(), Vec::new()).is_some() {
                        return Err(format!("line {line} repeats a key, and replaces its earlier value"));
                    }
                    key = Some(name.into_owned());
                    continue;
                }
                Event::Scalar(value, ..) => {
                    if let Some(scalars) = key.as_ref().and_then(|key| config.0.get_mut(key)) {
                        scalars.push(value.into_owned());
                    }
                }
                _ => {}
            }
            if depth == 1 {
                key = None;
            }
        }
        Ok(config)
    }

    fn is_off(&self, key: &str) -> bool {
        let Some([value]) = self.0.get(key).map(Vec::as_slice) else { return false };
        ["false", "no", "off"].iter().any(|word| value.eq_ignore_ascii_case(word))
    }

    /// Explains why the SSH keys in the meta-data will reach no user.
    pub(super) fn key_obstacle(&self) -> Option<&'static str> {
        if self.is_off("allow_public_ssh_keys") {
            return Some("the user data turns `allow_public_ssh_keys` off");
        }
        let mut users = self.0.get("users")?.iter().flat_map(|names| names.split(','));
        // cloud-init also gives the keys to the user that `user` names, and to root.
        if users.any(|name| name.trim() == "default")
            || self.0.contains_key("user")
            || self.is_off("disable_root")
        {
            return None;
        }
        Some(
            "the keys are for the default user, which `users:` in the user data removes; add `- default` to that list",
        )
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn parse(yaml: &str) -> Result<CloudConfig, String> {
        CloudConfig::parse(format!("#cloud-config\n{yaml}\n").as_bytes())
    }

    #[test]
    fn user_data_can_cancel_ssh_keys() {
        for (yaml, cancels) in [
            ("users:\n  - name: ann", true),
            ("users:\r\n# - default\r\n- name: ann\r\nlocale: default", true),
            ("users: []", true),
            ("{\"users\": [ann]}", true),
            ("allow_public_ssh_keys: false # why", true),
            ("users:\n- name: ann\n\n# why\n- default", false),
            ("users: [ann, 'default']", false),
            ("user: ann\nusers: [bob]", false),
            ("users: []\ndisable_root: false", false),
            ("chpasswd:\n  users:\n    - name: ann", false),
            ("", false),
        ] {
            assert_eq!(parse(yaml).unwrap().key_obstacle().is_some(), cancels, "{yaml}");
        }
        assert_eq!(CloudConfig::parse(b"#!/bin/sh\ncat <<END\nusers: []\nEND").unwrap().key_obstacle(), None);
    }

    #[test]
    fn mistakes_are_reported_with_their_line() {
        for (yaml, line) in [
            ("packages:\n\t- nginx", 3),
            ("a:\n    b: 1\n  c: 2", 4),
            ("a: *missing", 2),
            ("hostname:web", 2),
            ("- a", 2),
            ("runcmd: [a]\nb: &x c\nd: *x\nruncmd: [b]", 5),
            ("a: 1\n---\nb: 2", 3),
        ] {
            let error = parse(yaml).unwrap_err();
            assert!(error.starts_with(&format!("line {line} ")), "{yaml}: {error}");
        }
    }

    #[test]
    fn deep_nesting_does_not_overflow_the_stack() {
        assert!(parse(&format!("a: {}", "[".repeat(100_000))).is_err());
        assert!(parse(&format!("a:\n{}]", "- ".repeat(100_000))).is_err());
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: prop::test_runner::RngSeed::Fixed(45), ..Default::default() })]

        #[test]
        fn any_text_is_parsed_or_refused_with_a_line(yaml in r#"([ab] ?|: |- |\n|[\[\]{}&*!|>'"?,%\té]){0,30}"#) {
            if let Err(error) = parse(&yaml) {
                prop_assert!(error.starts_with("line "), "{}", error);
            }
        }
    }
}
