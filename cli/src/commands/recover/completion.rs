//! Adds a service that a recovery from an archive has left out to the recovered node.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use serde_json::json;
use sustain_base::replace_file;
use sustain_node::config::Config;
use sustain_node::definitions::{RecoveryFile, StoredDefinitions};
use sustain_node::exit;
use sustain_node::operations::Failure;
use sustain_proto::ServiceName;

use super::copy::{failed, refuse_running};
use super::download::{Download, Plan};
use super::survey;
use crate::install::give_tree;

/// The file in a recovered node's directory that has one line for each service that was left out.
const UNRECOVERED: &str = "unrecovered";

/// Replaces the list of the services that were left out.
pub(super) fn write_unrecovered(directory: &Path, services: &BTreeSet<ServiceName>) -> Result<(), Failure> {
    let path = directory.join(UNRECOVERED);
    if services.is_empty() {
        let _ = fs::remove_file(path);
        return Ok(());
    }
    let lines: String = services.iter().flat_map(|service| [service.as_str(), "\n"]).collect();
    replace_file(&path, lines.as_bytes()).map_err(failed("write", &path))
}

fn read_unrecovered(directory: &Path) -> Option<BTreeSet<ServiceName>> {
    let text = fs::read_to_string(directory.join(UNRECOVERED)).ok()?;
    Some(text.lines().filter_map(|line| line.parse().ok()).collect())
}

/// A recovered node that lacks some services.
pub(super) struct Incomplete {
    directory: PathBuf,
    config: PathBuf,
    services: BTreeSet<ServiceName>,
}

impl Incomplete {
    /// Returns the node with this directory and configuration, if it lacks all the services of a plan.
    pub(super) fn find(directory: &Path, config: PathBuf, plan: &Plan<'_>) -> Option<Self> {
        let services = read_unrecovered(directory)?;
        let lacks_all = plan.chosen.iter().all(|choice| services.contains(&choice.series.name.service));
        (lacks_all && config.exists()).then(|| Self { directory: directory.to_owned(), config, services })
    }

    /// Downloads the services into the stopped node's store.
    pub(super) fn complete(
        mut self,
        plan: &Plan<'_>,
        download: &Download<'_>,
        file: &RecoveryFile,
    ) -> Result<u8, Failure> {
        let config = crate::target::load(self.config.clone())?.1;
        let store = &config.store;
        refuse_running(store).map_err(|failure| failure.with_hint("stop it while the service is added"))?;
        check_untouched(&config, plan, file)?;
        let outcome = download.run(plan, store);
        let owner = store.metadata().map_err(failed("read", store))?;
        let definitions = store.join("definitions");
        if definitions.exists() {
            give_tree(&definitions, (owner.uid(), owner.gid()))
                .map_err(failed("change the owner of", &definitions))?;
        }
        let shortfall = outcome?;
        let stored = survey::definitions(store, file)?;
        let mut found = survey::services(store, store, file, &stored)?;
        found.retain(|it| plan.chosen.iter().any(|choice| choice.series.name.service == it.service));
        survey::add_losses(&mut found, &shortfall.services);
        for found in found.iter_mut().filter(|it| !it.is_lost()) {
            self.services.remove(&found.service);
            found.needs_allow = &stored.consents(&found.service) - &config.allow;
            if !stored.has(&found.service) {
                found.outcome = survey::Outcome::DataOnly;
            }
        }
        write_unrecovered(&self.directory, &self.services)?;
        let value =
            json!({ "cluster": file.cluster(), "config": self.config.to_string_lossy(), "services": found });
        download.output.result(&value, |_| format!("{}\nstart the node again", survey::describe(&found)))?;
        let is_partial = shortfall.lacks_pins || found.iter().any(survey::Found::is_lost);
        Ok(if is_partial { exit::PARTIAL } else { exit::SUCCESS })
    }
}

/// Fails unless the node has the recovery file's secret, and nothing under the names of the plan's services.
fn check_untouched(config: &Config, plan: &Plan<'_>, file: &RecoveryFile) -> Result<(), Failure> {
    let secrets = file.keys().secrets.as_ref();
    if config.cluster_keys().ok().and_then(|keys| keys.secrets).as_ref() != secrets {
        return Err(Failure::new(exit::KEY, "the node has another secret than the recovery file"));
    }
    let stored = StoredDefinitions::read(&config.store, secrets)?;
    let store = crate::target::store_of(config)?;
    for choice in &plan.chosen {
        let service = &choice.series.name.service;
        let snapshots = store.snapshots(Some(service)).map_err(|error| Failure::of(&error, error.kind()))?;
        let has_other = snapshots.last().is_some_and(|newest| newest.id != choice.snapshot);
        if has_other || stored.has(service) || config.services.iter().any(|it| it.name == *service) {
            return Err(Failure::new(exit::FAILURE, format!("the node already has a service {service}"))
                .with_hint(
                    "recover the snapshot with another --dir, or copy from it with `snapctl cp --from`",
                ));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_list_of_unrecovered_services_is_frozen() {
        let directory = tempfile::tempdir().unwrap();
        let services = BTreeSet::from(["mail".parse().unwrap(), "web".parse().unwrap()]);
        write_unrecovered(directory.path(), &services).unwrap();
        assert_eq!(fs::read_to_string(directory.path().join("unrecovered")).unwrap(), "mail\nweb\n");
        assert_eq!(read_unrecovered(directory.path()), Some(services));
    }
}
