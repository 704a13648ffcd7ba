//! An observed interface, as a set of lines.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::{Command, ExitStatus, Output};

use serde_json::Value;
use sustain_testkit::http::Response;

/// JSON fields whose strings are enumerated values, which programs compare.
const ENUMERATED: [&str; 7] = ["role", "kind", "event", "driver", "fate", "from", "to"];

/// This field is null unless the machine is busy, so only its presence is observed.
const LOAD_DEPENDENT: &str = ".pace.cause";

#[derive(Debug, Default)]
pub(super) struct Surface(BTreeSet<String>);

impl Surface {
    pub(super) fn add(&mut self, line: String) {
        self.0.insert(line);
    }

    /// Adds the path and type of every value.
    pub(super) fn add_json(&mut self, path: &str, value: &Value) {
        self.add(path.to_owned());
        if path.ends_with(LOAD_DEPENDENT) {
            return;
        }
        let kind = match value {
            Value::Null => return,
            Value::Bool(_) => "boolean",
            Value::Number(_) => "number",
            Value::String(text) => {
                let is_word = text.chars().all(|c| c.is_ascii_lowercase() || "-_".contains(c));
                if is_word && ENUMERATED.iter().any(|field| path.ends_with(&format!(".{field}"))) {
                    self.add(format!("{path} = {value}"));
                }
                "string"
            }
            Value::Array(items) => {
                return items.iter().for_each(|item| self.add_json(&format!("{path}[]"), item));
            }
            Value::Object(fields) => {
                return fields.iter().for_each(|(key, field)| self.add_json(&format!("{path}.{key}"), field));
            }
        };
        self.add(format!("{path}: {kind}"));
    }

    /// Runs a command with `--json`, and adds its exit code and the JSON that it prints. Returns the last value.
    pub(super) fn run(&mut self, name: &str, command: &mut Command) -> Value {
        self.add_output(name, &command.arg("--json").output().unwrap())
    }

    /// Like [`Self::run`], for a command that must succeed.
    pub(super) fn run_successfully(&mut self, name: &str, command: &mut Command) -> Value {
        let output = command.arg("--json").output().unwrap();
        assert!(output.status.success(), "{name}: {output:?}");
        self.add_output(name, &output)
    }

    /// Like [`Self::run_successfully`], with a guest that cannot be told to sync. Releases before 0.5.0 exited with 0
    /// although the result might lack the guest's cache, and the changelog announces that this is 3 now.
    pub(super) fn run_without_agent(&mut self, name: &str, command: &mut Command) -> Value {
        let mut output = command.arg("--json").output().unwrap();
        let said = String::from_utf8_lossy(&[&output.stdout[..], &output.stderr].concat()).into_owned();
        if output.status.code() == Some(3) && said.contains("could not be told to sync") {
            output.status = ExitStatus::default();
        }
        assert!(output.status.success(), "{name}: {output:?}");
        self.add_output(name, &output)
    }

    fn add_output(&mut self, name: &str, output: &Output) -> Value {
        self.add(format!("{name}: exit code {}", output.status.code().unwrap()));
        let values = serde_json::Deserializer::from_slice(&output.stdout).into_iter::<Value>();
        let values = values.map(Result::unwrap).inspect(|value| self.add_json(&format!("{name}: $"), value));
        values.last().unwrap_or_default()
    }

    /// Adds the status of a response, and its JSON if it has any. Returns that value.
    pub(super) fn add_response(&mut self, name: &str, response: &Response) -> Value {
        self.add(format!("GET {name}: status {}", response.status));
        let value = serde_json::from_str(&response.body).unwrap_or_default();
        self.add_json(&format!("GET {name}: $"), &value);
        value
    }

    /// Adds the type of each metric, and each series with its labels.
    pub(super) fn add_metrics(&mut self, body: &str) {
        for line in body.lines() {
            if line.starts_with("# TYPE") {
                self.add(format!("GET /metrics: {line}"));
            } else if let Some((series, _)) = line.rsplit_once(' ').filter(|_| !line.starts_with('#')) {
                self.add(format!("GET /metrics: {series}"));
            }
        }
    }

    pub(super) fn intersection(self, other: Self) -> Self {
        Self(&self.0 & &other.0)
    }

    /// Omits the lines that are the beginning of a more specific one.
    pub(super) fn save(&self, record: &Path) {
        let is_implied = |line: &String| {
            let extends = |other: &String| {
                other.strip_prefix(line).is_some_and(|rest| rest.starts_with([':', '.', '[']))
            };
            self.0.iter().any(extends)
        };
        let lines: Vec<&str> = self.0.iter().filter(|line| !is_implied(line)).map(String::as_str).collect();
        fs::write(record, lines.join("\n") + "\n").unwrap();
    }

    pub(super) fn assert_includes(&self, record: &Path) {
        let name = record.display();
        let released = fs::read_to_string(record).unwrap_or_else(|error| panic!("{name}: {error}"));
        assert!(released.lines().count() > 30, "the record {name} is incomplete");
        let missing: Vec<&str> = released.lines().filter(|line| !self.0.contains(*line)).collect();
        assert!(missing.is_empty(), "{name} has these, and this build does not:\n{}", missing.join("\n"));
    }
}
