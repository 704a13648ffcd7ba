//! Keeps an [`Observer`] for each service that this node hears of but does not run.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use sustain_failover::Timing;
use sustain_failover::observer::Observer;
use sustain_gossip::Tuning;
use sustain_proto::{NodeId, ServiceName, Term};
use tokio::sync::watch;

use crate::clock::Monotonic;
use crate::config::ServiceSpec;
use crate::definitions::Definitions;
use crate::limits;

/// Clones share the observers.
#[derive(Clone)]
pub(crate) struct Observers {
    definitions: Definitions,
    timing: Timing,
    clock: Monotonic,
    all: Arc<Mutex<BTreeMap<ServiceName, Observer>>>,
    changed: watch::Sender<()>,
}

impl Observers {
    pub(crate) fn new(definitions: Definitions, timing: Timing) -> Self {
        Self {
            definitions,
            timing,
            clock: Monotonic::start(),
            all: Arc::default(),
            changed: watch::Sender::default(),
        }
    }

    /// Records a heartbeat or a claim, and returns the greatest term of the service that this node has heard of.
    pub(crate) fn hear(&self, service: &ServiceName, term: Term) -> Option<Term> {
        let mut all = self.all.lock();
        if all.len() >= limits::LOGS_MAX && !all.contains_key(service) {
            return None;
        }
        let observer = all.entry(service.clone()).or_default();
        let before = self.followed_by(observer);
        observer.hear(self.clock.now_ms(), term);
        if self.followed_by(observer) != before {
            self.changed.send_replace(());
        }
        observer.greatest()
    }

    /// Records a poll, and returns the greatest term of the service that this node has heard of.
    pub(crate) fn polled(&self, service: &ServiceName, from: NodeId, lost: Option<Term>) -> Option<Term> {
        let mut all = self.all.lock();
        let observer = all.get_mut(service)?;
        observer.polled(from, lost);
        self.changed.send_replace(());
        observer.greatest()
    }

    /// The term of the service's primary, if its last heartbeat is recent enough to veto an election.
    pub(crate) fn primary(&self, service: &ServiceName) -> Option<Term> {
        let spec = self.definitions.get(service).and_then(|it| ServiceSpec::parse(&it.settings).ok());
        let mut timing = self.timing;
        if spec.is_some_and(|spec| spec.resolve().kind.wants_one_server()) {
            timing = timing.for_one_server(Tuning::default().noticed_ms());
        }
        self.all.lock().get(service)?.primary(self.clock.now_ms(), timing.fresh_ms)
    }

    /// The term of the primary to which a public entry node sends the service's clients.
    pub(crate) fn followed(&self, service: &ServiceName) -> Option<Term> {
        self.followed_by(self.all.lock().get(service)?)
    }

    fn followed_by(&self, observer: &Observer) -> Option<Term> {
        observer.primary(self.clock.now_ms(), self.timing.suspect_ms.max(limits::PUBLIC_ENTRY_SILENCE_MS))
    }

    /// Signals that a message may have changed the result of [`Self::followed`] for some service.
    pub(crate) fn watch(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }

    /// Forgets a purged service. The terms of a later service with its name begin anew.
    pub(crate) fn remove(&self, service: &ServiceName) {
        self.all.lock().remove(service);
    }
}
