//! What all experiments are told, and do in the same way.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;

use crate::cluster::{Cluster, Plan};
use crate::mail::MailGuest;
use crate::parts::{Part, measure_parts};
use crate::service::{MailService, Sustained};
use crate::setting::setting;
use crate::table::Table;

/// Where things are, and how often it is measured.
#[derive(Debug, Clone, Args)]
pub struct Common {
    /// Where the table and the pictures go.
    #[arg(long, default_value = "docs/experiments")]
    pub out: PathBuf,
    /// Where finished parts are kept, so that an interrupted run goes on.
    #[arg(long, default_value = "target/experiments/parts")]
    parts: PathBuf,
    /// For files that are not kept, on a disk: a few GB.
    #[arg(long, default_value = "target/experiments/scratch")]
    pub scratch: PathBuf,
    /// The program under test.
    #[arg(long, default_value = "target/debug/snapctl")]
    pub snapctl: PathBuf,
    /// What `make guest-mail` has built.
    #[arg(long, default_value = "target/guest-mail")]
    guest: PathBuf,
    /// Runs of everything.
    #[arg(long, default_value_t = 3)]
    pub rounds: u32,
    /// Where chance begins.
    #[arg(long, default_value_t = 1)]
    pub seed: u64,
    /// Measure parts again that are there.
    #[arg(long)]
    anew: bool,
    /// Measure nothing, and only draw the table that is there.
    #[arg(long)]
    redraw: bool,
}

impl Common {
    /// The mail guest.
    #[must_use]
    pub fn guest(&self) -> MailGuest {
        MailGuest(self.guest.clone())
    }

    /// A cluster whose network can be cut, with a mail server whose parts are merged afterwards.
    ///
    /// # Errors
    /// If it does not start.
    pub fn merging_mail(&self, nodes: u8, interval: Duration) -> anyhow::Result<Cluster> {
        let service = MailService { guest: self.guest(), interval, rebase_after: 60, is_merged: true };
        let (snapctl, scratch, sustained) = (&self.snapctl, &self.scratch, Sustained::Mail(service));
        Cluster::start(&Plan { snapctl, scratch, nodes, is_apart: true, sustained, empty: None })
    }

    /// Measures all parts that are not there yet, and writes the table of all of them: `NAME.csv`.
    ///
    /// # Errors
    /// If a part fails, or a file can't be written.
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
        let folder = self.parts.join(name);
        for folder in [&self.out, &self.scratch, &folder] {
            std::fs::create_dir_all(folder)?;
        }
        let mut setting = setting(&self.snapctl);
        setting.push(format!("seed: {}", self.seed));
        eprintln!("{name}\n{}\nruns: {}", setting.join("\n"), self.rounds);
        // With each part: a run may go on with another version, or on another machine.
        let measured = measure_parts(&folder, self.anew, parts, |what| {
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

    /// Where a picture goes.
    #[must_use]
    pub fn picture(&self, name: &str) -> PathBuf {
        Path::new(&self.out).join(name).with_extension("svg")
    }
}
