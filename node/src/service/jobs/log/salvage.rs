//! Saves the tail of an abandoned log as a snapshot, so that its writes are part of the conflict that they cause.

use std::error::Error;
use std::path::Path;

use sustain_base::error_chain;
use sustain_failover::Machine;
use sustain_failover::branches::{LogFates, TailFate};
use sustain_log::UnsavedTail;
use sustain_proto::{ServiceName, Term, TermOrigin};
use sustain_store::{PushLineage, PushRequest, Store};
use tokio::sync::oneshot::error::TryRecvError;
use tokio::sync::{mpsc, oneshot};

use crate::limits;
use crate::replica::log::LogReplicas;
use crate::replica::log_tails::TailFiles;
use crate::replica::logged::changes_after;
use crate::service::command::Command;
use crate::service::jobs::Context;
use crate::service::types::ProblemKind;
use crate::service::vm::{begin_push, ingest_unsaved};

type Failure = Box<dyn Error + Send + Sync>;

/// Everything on which the outcome of a pass depends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Inputs {
    primary: Option<Term>,
    decisions: u64,
    tails_added: u64,
}

/// Runs a pass over this node's tails whenever their fates may have changed.
#[derive(Debug, Default)]
pub(super) struct Salvage {
    last: Option<Inputs>,
    running: Option<oneshot::Receiver<Result<(), String>>>,
    /// When a pass that has failed is repeated.
    retry_ms: Option<u64>,
}

impl Salvage {
    pub(super) fn tick(&mut self, cx: &mut Context, machine: &Machine, replicas: &LogReplicas) {
        let now_ms = cx.now_ms();
        if let Some(running) = &mut self.running {
            match running.try_recv() {
                Err(TryRecvError::Empty) => return,
                outcome => {
                    self.finished(cx, outcome.unwrap_or_else(|_| Err("its task has failed".to_owned())))
                }
            }
        }
        let inputs = Inputs {
            primary: machine.following(),
            decisions: machine.run_changes().1,
            tails_added: replicas.tails_added(),
        };
        if self.last == Some(inputs) && self.retry_ms.is_none_or(|retry_ms| now_ms < retry_ms) {
            return;
        }
        let Some(fates) = machine.log_fates(now_ms) else { return };
        let pass = Pass {
            service: cx.service.clone(),
            store: cx.store.clone(),
            replicas: replicas.clone(),
            inbox: cx.inbox.clone(),
            fates,
        };
        let (sender, outcome) = oneshot::channel();
        cx.tasks.spawn_blocking(move || sender.send(pass.run()));
        self.last = Some(inputs);
        self.running = Some(outcome);
    }

    fn finished(&mut self, cx: &mut Context, outcome: Result<(), String>) {
        self.running = None;
        if let Err(why) = outcome {
            self.retry_ms = Some(cx.now_ms() + limits::LOG_TAIL_RETRY_MS);
            let what = format!("writes that the service may lack cannot be saved as a snapshot: {why}");
            cx.track(ProblemKind::Merge, Some(what));
        } else if self.retry_ms.take().is_some() {
            cx.problems.clear(&[ProblemKind::Merge]);
        }
    }
}

/// One pass over the replica and its replaced tails, on a blocking thread.
struct Pass {
    service: ServiceName,
    store: Store,
    replicas: LogReplicas,
    inbox: mpsc::Sender<Command>,
    fates: LogFates,
}

impl Pass {
    /// A tail that fails does not keep the others from being saved.
    fn run(&self) -> Result<(), String> {
        let mut outcome = self.settle_replica().map_err(|error| error_chain(&*error));
        for path in TailFiles::of(&self.store, &self.service).list().map_err(|error| error.to_string())? {
            if let Err(error) = self.settle_file(&path) {
                outcome = Err(format!("{}; deleting {} gives them up", error_chain(&*error), path.display()));
            }
        }
        outcome
    }

    /// The primary may replace this node's log late or never, and the snapshot under its tail may be pruned by then.
    fn settle_replica(&self) -> Result<(), Failure> {
        if self.fates.has_abandoned()
            && let Some(tail) = self.replicas.unsaved_tail(&self.service)?
        {
            self.settle(&tail)?;
        }
        Ok(())
    }

    fn settle_file(&self, path: &Path) -> Result<(), Failure> {
        if self.settle(&TailFiles::read(path)?)? != TailFate::Keep {
            std::fs::remove_file(path)?;
        }
        Ok(())
    }

    /// Saves a tail if that is its fate, which it returns.
    fn settle(&self, tail: &UnsavedTail) -> Result<TailFate, Failure> {
        let fate = self.fates.of(tail.entries.last().ok_or("the tail has no entries")?.position());
        if let TailFate::Save(term) = fate {
            self.save(tail, term)?;
        }
        Ok(fate)
    }

    fn save(&self, tail: &UnsavedTail, term: Term) -> Result<(), Failure> {
        let stored = self.store.snapshots(Some(&self.service))?;
        if stored.iter().any(|one| one.term == term) {
            return Ok(());
        }
        let parent =
            stored.iter().rfind(|one| one.term == tail.snapshot.term && one.seq == tail.snapshot.seq);
        let parent = parent.ok_or("the snapshot before them is missing")?;
        let origin = Some(TermOrigin { parent: parent.term, seq: parent.seq });
        let lineage = PushLineage::Explicit { term, origin, parents: vec![parent.id], seq: parent.seq + 1 };
        // Checkpoints have no time, and the present one would make old data look recent.
        let request = PushRequest { service: self.service.clone(), lineage, time_ms: parent.time_ms };
        // The push begins first, because it keeps the parent from being pruned.
        let mut push = begin_push(&self.store, &request, limits::BUSY_PATIENCE)?;
        for (name, region) in &changes_after(&self.store, parent.summary(), &tail.entries)?.regions {
            ingest_unsaved(&mut push, name, region)?;
        }
        let snapshot = push.commit()?.snapshot;
        tracing::warn!(service = %self.service, snapshot = %snapshot.short(), "saved the tail of an abandoned log");
        // The driver may have ended.
        let _ = self.inbox.blocking_send(Command::Salvaged(snapshot));
        Ok(())
    }
}
