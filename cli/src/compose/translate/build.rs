//! Logic: turns a service's `build` into the options that Docker, Podman and Buildah have in common.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use serde_json::Value;

use super::{Translator, image_of, list, unescaped};

#[derive(Debug)]
pub(crate) enum Dockerfile {
    Path(PathBuf),
    Inline(String),
}

#[derive(Debug)]
pub(crate) struct Build {
    /// A directory or a URL.
    pub(crate) context: String,
    pub(crate) dockerfile: Dockerfile,
    pub(crate) options: Vec<String>,
    /// The variables from which the builder reads secrets.
    pub(crate) environment: BTreeMap<String, String>,
}

/// The keys that become an option for each of their values.
const OPTIONS: [(&str, &str); 7] = [
    ("args", "build-arg"),
    ("labels", "label"),
    ("network", "network"),
    ("shm_size", "shm-size"),
    ("ssh", "ssh"),
    ("tags", "tag"),
    ("target", "target"),
];

/// Lists a text, the entries of a list, or those of a mapping as NAME=VALUE.
fn values(value: &Value) -> Vec<String> {
    match value {
        Value::Object(pairs) => {
            let set = pairs.iter().filter(|(_, value)| !value.is_null());
            set.map(|(name, value)| format!("{name}={}", unescaped(value))).collect()
        }
        Value::Array(entries) => entries.iter().map(unescaped).collect(),
        single => vec![unescaped(single)],
    }
}

impl Translator<'_> {
    pub(super) fn build(&mut self, keys: &Value) -> Option<Build> {
        let context = unescaped(&keys["context"]);
        let dockerfile = if keys["dockerfile_inline"].is_string() {
            Dockerfile::Inline(unescaped(&keys["dockerfile_inline"]))
        } else if context.starts_with('/') {
            Dockerfile::Path(Path::new(&context).join(unescaped(&keys["dockerfile"])))
        } else {
            Dockerfile::Path(unescaped(&keys["dockerfile"]).into())
        };
        let mut build = Build { context, dockerfile, options: Vec::new(), environment: BTreeMap::new() };
        for (key, value) in keys.as_object()? {
            let options = &mut build.options;
            if let Some((_, option)) = OPTIONS.iter().find(|(known, _)| known == key) {
                options.extend(values(value).iter().map(|value| format!("--{option}={value}")));
                continue;
            }
            match key.as_str() {
                "context" | "dockerfile" | "dockerfile_inline" => {}
                "no_cache" => options.push(format!("--no-cache={value}")),
                "pull" => options.push(format!("--pull={value}")),
                "extra_hosts" => {
                    options.extend(
                        values(value).iter().map(|it| format!("--add-host={}", it.replacen('=', ":", 1))),
                    );
                }
                "additional_contexts" => {
                    options.extend(values(value).iter().map(|it| self.context_option(it)))
                }
                "secrets" => list(value).iter().for_each(|used| self.add_build_secret(&mut build, used)),
                _ => self.warn(&format!("`build.{key}` is ignored")),
            }
        }
        Some(build)
    }

    fn context_option(&self, pair: &str) -> String {
        match pair.split_once("=service:") {
            Some((name, service)) => {
                format!("--build-context={name}=docker-image://{}", image_of(&self.original, service))
            }
            None => format!("--build-context={pair}"),
        }
    }

    fn add_build_secret(&mut self, build: &mut Build, used: &Value) {
        let id = unescaped(used.get("target").unwrap_or(&used["source"]));
        let secret = &self.original["secrets"][unescaped(&used["source"])];
        if secret["file"].is_string() {
            build.options.push(format!("--secret=id={id},src={}", unescaped(&secret["file"])));
            return;
        }
        let value = &self.variables[unescaped(&secret["environment"])];
        if value.is_null() {
            self.refuse(&format!("the secret {id} of its build has no value; set its variable in .env"));
        }
        let variable = format!("SUSTAIN_SECRET_{}", build.environment.len());
        build.options.push(format!("--secret=id={id},env={variable}"));
        build.environment.insert(variable, unescaped(value));
    }
}
