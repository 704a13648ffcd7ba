//! Finds the files of a project as `docker compose up` does, and lets Compose merge them.

use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::{Value, json};
use sustain_node::exit;
use sustain_node::operations::Failure;

use super::appliance::Appliance;
use super::passwords;
use super::translate::{Object, cleaned, unescaped};
use crate::host::{Host, QUERY_TIMEOUT, cannot};

/// The default names of a project's file and of its override file, in Compose's order of preference.
pub(super) const NAMES: [&str; 4] =
    ["compose.yaml", "compose.yml", "docker-compose.yml", "docker-compose.yaml"];
const OVERRIDE_NAMES: [&str; 4] = [
    "compose.override.yml",
    "compose.override.yaml",
    "docker-compose.override.yml",
    "docker-compose.override.yaml",
];

/// The arguments with which Compose reads a project.
#[derive(Clone)]
pub(super) struct Sources<'a> {
    host: &'a Host,
    appliance: &'a Appliance,
    /// The directory to which the paths in the files are relative.
    pub(super) directory: PathBuf,
    /// The directory in which Compose runs, unless that is the current one.
    working_directory: Option<PathBuf>,
    pub(super) files: Vec<PathBuf>,
    pub(super) env_files: Vec<PathBuf>,
    pub(super) profiles: Vec<String>,
}

/// A project as Compose has merged it.
pub(super) struct Merged {
    pub(super) model: Object,
    pub(super) warnings: Vec<String>,
}

fn absolute(path: &Path) -> Result<PathBuf, Failure> {
    Ok(cleaned(&std::path::absolute(path).map_err(cannot("find", path))?))
}

fn regular_file(path: &Path) -> Result<PathBuf, Failure> {
    if !path.metadata().map_err(cannot("read", path))?.is_file() {
        return Err(Failure::new(exit::USAGE, format!("{} is not a regular file", path.display())));
    }
    absolute(path)
}

impl<'a> Sources<'a> {
    /// Creates the arguments of a project that has no files yet.
    pub(super) fn new(host: &'a Host, appliance: &'a Appliance) -> Self {
        Self {
            host,
            appliance,
            directory: host.path(""),
            working_directory: None,
            files: Vec::new(),
            env_files: Vec::new(),
            profiles: Vec::new(),
        }
    }

    /// Takes the values of --compose and --env-file. Only the first path may be a directory.
    pub(super) fn select(&mut self, paths: &[PathBuf], env_files: &[PathBuf]) -> Result<(), Failure> {
        self.env_files = env_files.iter().map(|path| regular_file(path)).collect::<Result<_, _>>()?;
        let mut paths = paths.to_vec();
        if paths.first().is_some_and(|first| first.is_dir()) {
            self.directory = absolute(&paths[0])?;
            self.working_directory = Some(self.directory.clone());
            let found = self.default_files()?;
            if found.is_empty() {
                let what = format!("{} has none of {}", self.directory.display(), NAMES.join(", "));
                return Err(Failure::new(exit::USAGE, what)
                    .with_hint("--compose also takes a file, and --stacks a directory of projects"));
            }
            paths.splice(..1, found);
        }
        self.files = paths.iter().map(|path| regular_file(path)).collect::<Result<_, _>>()?;
        self.directory = self.files.first().and_then(|first| first.parent()).unwrap_or(Path::new("/")).into();
        if self.directory.to_str().is_none() {
            return Err(Failure::new(
                exit::USAGE,
                format!("the path {} is not UTF-8", self.directory.display()),
            ));
        }
        // If COMPOSE_FILE leads to another directory, the `.env` files of both apply.
        if let Some(working) = &self.working_directory
            && *working != self.directory
            && self.env_files.is_empty()
        {
            self.env_files = vec![self.directory.join(".env"), working.join(".env")];
            self.env_files.retain(|path| path.is_file());
        }
        Ok(())
    }

    /// Lists the files that `docker compose up` reads in the project's directory.
    fn default_files(&self) -> Result<Vec<PathBuf>, Failure> {
        let variables = self.variables(&["COMPOSE_FILE", "COMPOSE_PATH_SEPARATOR"])?;
        let named = unescaped(&variables["COMPOSE_FILE"]);
        if !named.is_empty() {
            let separator = variables["COMPOSE_PATH_SEPARATOR"].as_str().filter(|it| !it.is_empty());
            let names = named.split(separator.unwrap_or(":"));
            return Ok(names.map(|name| cleaned(&self.directory.join(name))).collect());
        }
        let first_of =
            |names: [&str; 4]| names.map(|it| self.directory.join(it)).into_iter().find(|it| it.exists());
        let Some(main) = first_of(NAMES) else { return Ok(Vec::new()) };
        Ok([main].into_iter().chain(first_of(OVERRIDE_NAMES)).collect())
    }

    /// Whether `docker compose up` reads just the selected files in their directory.
    pub(super) fn has_default_files(&self) -> bool {
        self.default_files().is_ok_and(|files| files == self.files)
    }

    /// Lists the files that `docker compose up` would read beside the selected ones.
    pub(super) fn omitted_files(&self) -> Result<Vec<PathBuf>, Failure> {
        if self.working_directory.is_some() {
            return Ok(Vec::new());
        }
        let mut files = self.default_files()?;
        files.retain(|file| !self.files.contains(file));
        Ok(files)
    }

    /// Lets Compose look variables up, in the environment and in the project's `.env`.
    pub(super) fn variables(&self, names: &[&str]) -> Result<Value, Failure> {
        if names.is_empty() {
            return Ok(Value::Null);
        }
        let unset: Object = names.iter().map(|name| ((*name).to_owned(), Value::Null)).collect();
        let lookup = self.with_only_service("lookup", &json!({ "image": "none", "environment": unset }))?;
        let model = lookup.merge(Some("lookup"))?.model;
        Ok(Value::Object(model)["services"]["lookup"]["environment"].clone())
    }

    /// Returns these arguments with a file of one service in place of the project's files.
    pub(super) fn with_only_service(&self, name: &str, service: &Value) -> Result<Self, Failure> {
        let file = self.host.write("service.json", &json!({ "services": { name: service } }).to_string())?;
        Ok(Self { files: vec![file], ..self.clone() })
    }

    /// Runs `compose config`. Without a name, the project has the one that it has under Docker.
    pub(super) fn merge(&self, name: Option<&str>) -> Result<Merged, Failure> {
        let program = &self.appliance.compose;
        let mut command = Command::new(std::path::absolute(program).map_err(cannot("find", program))?);
        command.env("HOME", &self.host.home).env("DOCKER_CONFIG", self.host.path("docker"));
        command.env_remove("DOCKER_CONTEXT");
        if let Some(directory) = &self.working_directory {
            command.current_dir(directory).env("PWD", directory);
        }
        command.args(name.map(|name| format!("--project-name={name}")));
        command.arg("--project-directory").arg(&self.directory);
        for file in &self.files {
            command.arg("--file").arg(file);
        }
        for file in &self.env_files {
            command.arg("--env-file").arg(file);
        }
        command.args(self.profiles.iter().map(|profile| format!("--profile={profile}")));
        command.args(["config", "--format", "json"]);
        let outcome = self.host.run(&mut command, QUERY_TIMEOUT, "Compose rejects the project");
        let printed =
            outcome.map_err(|failure| Failure { error: self.conceal(&failure.error), ..failure })?;
        let model = serde_json::from_str(&printed.data).map_err(|error| {
            Failure::new(exit::FAILURE, format!("cannot read the output of Compose: {error}"))
        })?;
        Ok(Merged { model, warnings: self.conceal(&printed.messages).lines().map(str::to_owned).collect() })
    }

    /// Takes the passwords out of a message of Compose.
    fn conceal(&self, message: &str) -> String {
        let default = self.directory.join(".env");
        let files = self.files.iter().chain(&self.env_files).chain([&default]).filter(|path| path.is_file());
        let texts: Vec<String> = files.filter_map(|path| std::fs::read_to_string(path).ok()).collect();
        passwords::conceal(message, &texts)
    }
}
