//! `snapctl service outdated`: lists the images and the appliances for which there are newer ones.

use clap::Args;
use serde::Serialize;
use sustain_node::exit;
use sustain_node::operations::Failure;
use sustain_proto::ServiceName;
use sustain_proto::human::escaped;

use super::explain::marked;
use crate::compose;
use crate::compose::appliance::Appliance;
use crate::compose::renewal::{Newer, Renewal};
use crate::compose::stage::Stager;
use crate::exit_codes::EXIT_CODES;
use crate::output::Output;
use crate::session::Guest;
use crate::target::Selection;

/// List the newer images of Compose applications, and their older appliances
///
/// Asks the registries where each tag leads now, and compares each guest with this machine's appliance. It changes
/// nothing, and exits with 3 if a registry or a guest does not answer.
#[derive(Debug, Args)]
#[command(after_help = EXIT_CODES)]
pub(crate) struct OutdatedArgs {
    /// Service name [default: all applications]
    name: Option<ServiceName>,
}

#[derive(Serialize)]
struct Row {
    service: ServiceName,
    images: Vec<Newer>,
    has_older_appliance: bool,
    /// Why the lists may be incomplete.
    warnings: Vec<String>,
}

impl Row {
    /// `built_ms` is the time at which the guest's appliance was built, which older ones do not tell.
    fn examine(&mut self, stager: &Stager, built_ms: Option<u64>) -> Result<(), Failure> {
        let installed = stager.installed()?;
        if let Ok(appliance) = Appliance::find() {
            self.has_older_appliance =
                appliance.version != installed.system && built_ms < appliance.built_ms();
        }
        let mut renewal = Renewal::default();
        for project in &stager.current()?.projects {
            renewal.look_up(&stager.host, project)?;
        }
        self.images = renewal.newer;
        self.warnings = renewal.problems;
        Ok(())
    }

    fn describe(&self) -> String {
        let service = &self.service;
        let mut lines = Vec::new();
        for Newer { project, image, installed, available, .. } in &self.images {
            lines.push(format!(
                "{service}: {image} of {project} is {installed}, and its registry has {available}"
            ));
        }
        if !lines.is_empty() {
            lines.push(format!("{service}: `snapctl service update {service}` installs them"));
        }
        if self.has_older_appliance {
            let command = format!("snapctl service update {service} --appliance");
            lines.push(format!("{service}: this machine has a newer appliance, which `{command}` installs"));
        }
        if lines.is_empty() && self.warnings.is_empty() {
            lines.push(format!("{service}: no registry has a newer image"));
        }
        let warnings = Vec::from_iter(self.warnings.iter().map(|warning| format!("{service}: {warning}")));
        lines.iter().map(|line| format!("{}\n", escaped(line))).collect::<String>()
            + &marked("warning", &warnings)
    }
}

pub(super) fn run(args: &OutdatedArgs, selection: &Selection, output: &Output) -> Result<u8, Failure> {
    let client = selection.client()?;
    if let Some(name) = &args.name {
        compose::definition(&Guest::new(client.clone(), name.clone()))?;
    }
    let mut rows = Vec::new();
    for service in &client.status()?.services {
        if args.name.as_ref().is_some_and(|name| name != service.name()) {
            continue;
        }
        let Some(application) = &service.overview.application else { continue };
        let stager = Stager::new(Guest::new(client.clone(), service.name().clone()), output)?;
        let mut row = Row {
            service: service.name().clone(),
            images: Vec::new(),
            has_older_appliance: false,
            warnings: Vec::new(),
        };
        if let Err(failure) = row.examine(&stager, application.appliance_built_ms) {
            stager.guest.check_interrupt()?;
            row.warnings.push(failure.error);
        }
        rows.push(row);
    }
    output.result(&rows, |rows| {
        if rows.is_empty() {
            "there is no Compose application".to_owned()
        } else {
            rows.iter().map(Row::describe).collect()
        }
    })?;
    Ok(if rows.iter().all(|row| row.warnings.is_empty()) { exit::SUCCESS } else { exit::PARTIAL })
}
