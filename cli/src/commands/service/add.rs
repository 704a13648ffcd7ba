//! `snapctl service add`: configures a disk image, a kernel or a directory of programs as a service.

use std::collections::BTreeMap;
use std::path::PathBuf;

use clap::Args;
use serde::Serialize;
use sustain_base::error_chain;
use sustain_node::config::save;
use sustain_node::exit;
use sustain_node::operations::Failure;
use sustain_proto::ServiceName;

use super::definition::DefinitionArgs;
use super::explain::{Explanation, explain, marked};
use super::host::check_host;
use super::ls::is_registered;
use super::proposal::{Proposal, propose};
use crate::output::Output;
use crate::target::Selection;

/// Add a service to node configurations
///
/// Describes the service and its cost, then writes it to each --config, preserving comments and other settings. Fails
/// if the service cannot run on this machine. The service has the defaults of `service create`. Restart running
/// nodes to apply the change.
///
/// Example: snapctl service add mail --disk mail.qcow2 --memory 512M --forward 25 --forward 110
#[derive(Debug, Args)]
pub(crate) struct AddArgs {
    /// Service name
    name: ServiceName,

    #[command(flatten)]
    definition: DefinitionArgs,

    /// Add the service even if it cannot run here, and exit with 3 in that case
    #[arg(long)]
    force: bool,
}

/// The command's result.
#[derive(Debug, Serialize)]
struct Added {
    service: ServiceName,
    configs: Vec<PathBuf>,
    other_nodes: Vec<String>,
    /// The explanation for the first node.
    explanation: Option<Explanation>,
    /// Each node's ports.
    ports: BTreeMap<String, String>,
    /// The problems of all nodes. Empty without `--force`.
    problems: Vec<String>,
}

pub(super) fn run(args: AddArgs, selection: &Selection, output: &Output) -> Result<u8, Failure> {
    let proposals = propose(&args.definition, &args.name, selection.load_configs()?)?;
    // All configurations run the same program on this machine, so one check suffices.
    let host = proposals.first().map(|proposal| check_host(&proposal.service)).unwrap_or_default();
    let explained = |proposal: &Proposal| {
        let served = is_registered(&proposal.config, &proposal.service, output);
        explain(&proposal.config, &proposal.service, &host, served)
    };
    let explanations: Vec<Explanation> = proposals.iter().map(explained).collect();
    let problems = all_problems(&proposals, &explanations);
    if !problems.is_empty() && !args.force {
        return Err(Failure::new(
            exit::FAILURE,
            format!("{} was not added: {}", args.name, problems.join("; ")),
        )
        .with_hint("fix the problem, or add the service anyway with --force"));
    }
    // All configurations were validated before the first is written.
    for (number, proposal) in proposals.iter().enumerate() {
        save(&proposal.path, &proposal.text).map_err(|error| {
            let code = if number == 0 { exit::FAILURE } else { exit::PARTIAL };
            let failure = Failure::new(code, error_chain(&error));
            failure.with_hint(format!("{number} of {} configurations have the service now", proposals.len()))
        })?;
    }
    let ports = proposals.iter().zip(&explanations);
    let added = Added {
        service: args.name,
        configs: proposals.iter().map(|proposal| proposal.path.clone()).collect(),
        other_nodes: others(&proposals),
        ports: ports
            .map(|(node, explanation)| (node.config.name.clone(), explanation.describe_ports()))
            .collect(),
        explanation: explanations.into_iter().next(),
        problems,
    };
    output.result(&added, |added| describe(added, &proposals))?;
    Ok(if added.problems.is_empty() { exit::SUCCESS } else { exit::PARTIAL })
}

/// Lists the problems that prevent the service from running: those of the first node, followed by any that are
/// specific to another node, prefixed with its name.
fn all_problems(proposals: &[Proposal], explanations: &[Explanation]) -> Vec<String> {
    let mut problems: Vec<String> = Vec::new();
    let mut reported: Vec<&String> = Vec::new();
    for (number, (proposal, explanation)) in proposals.iter().zip(explanations).enumerate() {
        for problem in
            explanation.problems.iter().filter(|problem| !reported.contains(problem)).collect::<Vec<_>>()
        {
            reported.push(problem);
            let node = &proposal.config.name;
            problems.push(if number == 0 { problem.clone() } else { format!("{node}: {problem}") });
        }
    }
    problems
}

fn describe(added: &Added, proposals: &[Proposal]) -> String {
    let mut text = added.explanation.as_ref().map(Explanation::describe).unwrap_or_default();
    let known = added.explanation.as_ref().map(|explanation| explanation.problems.len()).unwrap_or_default();
    text.push_str(&marked("problem", added.problems.get(known..).unwrap_or_default()));
    for proposal in proposals {
        let name = &proposal.config.name;
        let ports = added.ports.get(name).map(String::as_str).unwrap_or_default();
        text.push_str(&format!("added to {} of node {name}: {ports}\n", proposal.path.display()));
    }
    text.push_str("restart the node if it is running: the configuration is read only at startup\n");
    if !added.other_nodes.is_empty() {
        let others = added.other_nodes.join(", ");
        text.push_str(&format!(
            "run the same command on {others}, with --first-server {} and the same files at the same paths, \
             unless the service is already configured there\n",
            proposals.first().map_or("", |proposal| proposal.service.first_server.as_str())
        ));
    }
    text
}

/// The nodes whose configurations were not given.
fn others(proposals: &[Proposal]) -> Vec<String> {
    let done: Vec<&str> = proposals.iter().map(|proposal| proposal.config.name.as_str()).collect();
    let all = proposals.first().map(|proposal| proposal.config.nodes.as_slice()).unwrap_or_default();
    let names = all.iter().map(|node| node.name.clone());
    names.filter(|name| !done.contains(&name.as_str())).collect()
}
