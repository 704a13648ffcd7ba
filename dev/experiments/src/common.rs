//! The options and steps that all experiments share.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use sustain_testkit::cluster::Layout;

use crate::cluster::{Cluster, Plan};
use crate::mail::MailGuest;
use crate::parts::{Part, measure_parts};
use crate::service::{MailService, Workload};
use crate::setting::setting;
use crate::table::Table;

/// Paths, and the number of repetitions.
#[derive(Debug, Clone, Args)]
pub struct Common {
    /// The directory for tables and plots.
    #[arg(long, default_value = "docs/experiments")]
    pub out: PathBuf,
    /// The directory for finished parts, from which an interrupted run resumes.
    #[arg(long, default_value = "target/experiments/parts")]
    parts: PathBuf,
    /// A directory on a disk, for a few GB of temporary files.
    #[arg(long, default_value = "target/experiments/scratch")]
    pub scratch: PathBuf,
    /// The program under test.
    #[arg(long, default_value = "target/debug/snapctl")]
    pub snapctl: PathBuf,
    /// The guest built by `make guest-mail`.
    #[arg(long, default_value = "target/guest-mail")]
    guest: PathBuf,
    /// The number of repetitions.
    #[arg(long, default_value_t = 3)]
    pub rounds: u32,
    /// The random seed.
    #[arg(long, default_value_t = 1)]
    pub seed: u64,
    /// Measure finished parts again.
    #[arg(long)]
    anew: bool,
    /// Only plot the existing table.
    #[arg(long)]
    redraw: bool,
}

impl Common {
    /// The mail guest.
    #[must_use]
    pub fn guest(&self) -> MailGuest {
        MailGuest(self.guest.clone())
    }

    /// Starts a cluster that can be partitioned, with a mail service that has a merge helper.
    ///
    /// # Errors
    /// If it does not start.
    pub fn merging_mail(&self, nodes: u8, interval: Duration) -> anyhow::Result<Cluster> {
        let service = MailService { guest: self.guest(), interval, rebase_after: 60, is_merged: true };
        let (snapctl, scratch, workload) = (&self.snapctl, &self.scratch, Workload::Mail(service));
        Cluster::start(&Plan { snapctl, scratch, nodes, layout: Layout::Namespaces, workload, empty: None })
    }

    /// Measures the unfinished parts, and writes the table of all parts to `NAME.csv`.
    ///
    /// # Errors
    /// If a part fails or a file cannot be written.
    pub fn measure<T>(
        &self,
        name: &str,
        columns: &[&str],
        parts: &[Part<T>],
        mut measure: impl FnMut(&T) -> anyhow::Result<Table>,
    ) -> anyhow::Result<Table> {
        let file = self.out.join(name).with_extension("csv");
        if self.redraw {
            return Table::load(&file);
        }
        let directory = self.parts.join(name);
        for directory in [&self.out, &self.scratch, &directory] {
            std::fs::create_dir_all(directory)?;
        }
        let mut setting = setting(&self.snapctl);
        setting.push(format!("seed: {}", self.seed));
        eprintln!("{name}\n{}\nruns: {}", setting.join("\n"), self.rounds);
        // Record the setting with each part, because a run may resume with another version or on another machine.
        let measured = measure_parts(&directory, self.anew, parts, |what| {
            let mut part = measure(what)?;
            setting.iter().for_each(|line| part.note(line));
            Ok(part)
        })?;
        let mut table = Table::new(columns);
        measured.into_iter().try_for_each(|part| table.append(part))?;
        table.note(&format!("runs: {}", self.rounds));
        table.save(&file)?;
        Ok(table)
    }

    /// The path of a plot.
    #[must_use]
    pub fn plot(&self, name: &str) -> PathBuf {
        Path::new(&self.out).join(name).with_extension("svg")
    }
}
