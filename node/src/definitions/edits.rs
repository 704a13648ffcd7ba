//! The operator's changes: each first learns what the reachable members know, and returns once they have stored it.

use serde::{Deserialize, Serialize};
use sustain_base::error_chain;
use sustain_gossip::{Cluster, PeerStatus};
use sustain_proto::{NodeId, ServiceName};
use sustain_store::Secret;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::error::DefinitionError;
use super::logic::fact::ServiceId;
use super::logic::message::Report;
use super::logic::revise::Edit;
use super::logic::view::{Definition, State, Target, hash_of_ids};
use super::registry::Definitions;
use super::sync::SyncError;
use super::{grace, limits};
use crate::clock;
use crate::config::SecretError;

/// How often a member is asked again if it differs from this node, which a concurrent change can cause.
const ATTEMPTS: usize = 3;

/// The members that must answer before an edit is made.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Quorum {
    /// None.
    Any,
    /// More than half of all members. The edit outranks concurrent ones that needed no majority.
    Majority,
    /// None, although the edit is of a kind that needs a majority.
    Override,
}

impl Quorum {
    const fn majority_unless(force: bool) -> Self {
        if force { Self::Override } else { Self::Majority }
    }
}

/// The result of a change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Written {
    /// The definition now in force; none after a purge.
    pub definition: Option<Definition>,
    /// Which members have it. The others get it when they return.
    pub members: Vec<Member>,
}

/// What one member holds of a service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The member.
    pub node: NodeId,
    /// Its name.
    pub name: String,
    /// Whether it has the definition.
    pub state: MemberState,
    /// Whether it answered that it has the cluster secret.
    pub has_secret: bool,
}

/// Whether a member has the same definition as this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum MemberState {
    /// It has the definition on disk, and has freed the space of any purge.
    Current,
    /// It answers, but has not stored the definition, stopped a deleted service or finished a purge.
    Behind,
    /// It does not answer.
    Unreachable,
}

/// The members, each with its report if it answered.
pub(super) type Survey = Vec<(Member, Option<Report>)>;

impl Definitions {
    /// Creates a service with a new id and a new key. Needs no majority.
    pub(crate) async fn create(
        &self,
        name: ServiceName,
        settings: String,
    ) -> Result<Written, DefinitionError> {
        self.require_secret()?;
        self.refresh().await;
        if self.list().len() >= limits::SERVICES_MAX {
            return Err(DefinitionError::Limit { what: "services", max: limits::SERVICES_MAX });
        }
        let id = ServiceId(rand::random::<u128>().max(1));
        let secret = Secret::generate().map_err(SecretError::from)?;
        self.author(&name, move |author| author.create(id, settings, secret)).await?;
        let written = self.written(&name).await;
        match &written.definition {
            Some(winner) if winner.id != id => Err(DefinitionError::Exists { name }),
            _ => Ok(written),
        }
    }

    /// Replaces a service's settings, which also clears its conflicts.
    pub(crate) async fn update(
        &self,
        target: &Target,
        settings: String,
        quorum: Quorum,
    ) -> Result<Written, DefinitionError> {
        self.edit(target, Edit::Update(settings), quorum).await
    }

    /// Stops a service everywhere. Its data is purged after seven days.
    pub(crate) async fn delete(&self, target: &Target, force: bool) -> Result<Written, DefinitionError> {
        self.edit(target, Edit::Delete, Quorum::majority_unless(force)).await
    }

    /// Reverses a deletion.
    pub(crate) async fn undelete(&self, target: &Target, force: bool) -> Result<Written, DefinitionError> {
        self.edit(target, Edit::Undelete, Quorum::majority_unless(force)).await
    }

    /// Removes a service's data and keys from every node, and frees its name. Waits a while for the reachable members.
    pub(crate) async fn purge(&self, target: &Target, force: bool) -> Result<Written, DefinitionError> {
        self.edit(target, Edit::Purge, Quorum::majority_unless(force)).await?;
        Ok(self.await_members(&target.name).await)
    }

    /// Waits for a limited time until the reachable members have stopped a deleted service, or freed a purged one.
    pub(crate) async fn await_members(&self, name: &ServiceName) -> Written {
        let mut written = self.written(name).await;
        let began = Instant::now();
        let is_behind = |member: &Member| member.state == MemberState::Behind;
        while written.members.iter().any(is_behind) && began.elapsed() < limits::REMOVAL_PATIENCE {
            sleep(limits::POLL.max(began.elapsed() / 4)).await;
            written = self.written(name).await;
        }
        written
    }

    async fn edit(&self, target: &Target, edit: Edit, quorum: Quorum) -> Result<Written, DefinitionError> {
        self.require_secret()?;
        let (answered, members) = self.exchange_with_all().await;
        if quorum == Quorum::Majority && 2 * answered <= members {
            return Err(DefinitionError::NoMajority { answered, members });
        }
        let named = target.clone();
        self.author(&target.name, move |author| author.edit(&named, &edit, quorum != Quorum::Any)).await?;
        Ok(self.written(&target.name).await)
    }

    pub(super) fn require_secret(&self) -> Result<(), DefinitionError> {
        if self.can_author() { Ok(()) } else { Err(DefinitionError::NoSecret) }
    }

    async fn written(&self, name: &ServiceName) -> Written {
        let members = self.members(name).await;
        Written { definition: self.get(name), members }
    }

    /// Learns what the reachable peers know.
    pub(crate) async fn refresh(&self) {
        self.exchange_with_all().await;
    }

    /// Returns the number of members that answered and the number of all members, both including this node.
    async fn exchange_with_all(&self) -> (usize, usize) {
        self.settled().await;
        let Ok(cluster) = self.cluster() else { return (0, 1) };
        let (peers, mut running) = (cluster.peers(), JoinSet::new());
        for peer in peers.iter().filter(|status| status.reachable).map(|status| status.peer.id) {
            let (definitions, cluster) = (self.clone(), cluster.clone());
            running.spawn(async move { definitions.exchange(&cluster, peer).await.is_ok() });
        }
        (running.join_all().await.into_iter().filter(|is_ok| *is_ok).count() + 1, peers.len() + 1)
    }

    /// Brings every reachable member up to date, and returns what each holds of a name. This node comes first.
    pub(crate) async fn members(&self, name: &ServiceName) -> Vec<Member> {
        self.survey(name).await.into_iter().map(|(member, _)| member).collect()
    }

    pub(super) async fn survey(&self, name: &ServiceName) -> Survey {
        let mut running = JoinSet::new();
        if let Ok(cluster) = self.cluster() {
            for status in cluster.peers() {
                let (definitions, cluster, name) = (self.clone(), cluster.clone(), name.clone());
                running.spawn(async move { definitions.survey_peer(&cluster, status, &name).await });
            }
        }
        let mut survey = running.join_all().await;
        survey.sort_by(|(one, _), (other, _)| one.name.cmp(&other.name));
        let report = self.report(name).await.ok();
        let state = report.as_ref().map_or(MemberState::Behind, |report| self.state_of(name, report));
        let own = Member {
            node: self.0.node,
            name: self.0.node_name.clone(),
            state,
            has_secret: self.can_author(),
        };
        survey.insert(0, (own, report));
        survey
    }

    async fn survey_peer(
        &self,
        cluster: &Cluster,
        status: PeerStatus,
        name: &ServiceName,
    ) -> (Member, Option<Report>) {
        let (node, mut state, mut report) = (status.peer.id, MemberState::Unreachable, None);
        for _ in 0..if status.reachable { ATTEMPTS } else { 0 } {
            let answer = match self.exchange(cluster, node).await {
                Err(error @ SyncError::Request(_)) => Err(error),
                _ => self.report_of(cluster, node, name).await,
            };
            state = match &answer {
                Ok(report) => self.state_of(name, report),
                Err(SyncError::Request(_)) => MemberState::Unreachable,
                Err(_) => MemberState::Behind,
            };
            report = answer.ok();
            if state != MemberState::Behind {
                break;
            }
        }
        let has_secret = report.as_ref().is_some_and(|report| report.has_secret);
        (Member { node, name: status.peer.name, state, has_secret }, report)
    }

    fn state_of(&self, name: &ServiceName, report: &Report) -> MemberState {
        let view = self.view(name);
        let is_current =
            (report.fingerprint, report.freed) == (view.fingerprint, hash_of_ids(view.purged.keys()));
        if is_current { MemberState::Current } else { MemberState::Behind }
    }

    /// Activates waiting keys, finds a time zone and purges expired services, for as long as the node runs.
    pub(super) async fn keep_up(&self) {
        self.settled().await;
        let mut counted = Instant::now();
        while self.can_author() {
            // The jitter lets one node go first.
            sleep(limits::UPKEEP.mul_f64(0.5 + rand::random::<f64>())).await;
            self.activate_waiting_keys().await;
            self.adopt_zone().await;
            if counted.elapsed() >= limits::GRACE_STEP {
                counted += limits::GRACE_STEP;
                self.count_running_time(clock::millis(limits::GRACE_STEP)).await;
            }
            self.purge_expired(clock::wall_ms()).await;
        }
    }

    /// Every member must agree, so that neither a forced `undelete` in a minority nor one wrong clock loses a service.
    pub(super) async fn purge_expired(&self, now_ms: u64) {
        for definition in self.list() {
            let service = &definition.name;
            if !matches!(definition.state, State::Deleted { purge_ms } if purge_ms <= now_ms) {
                continue;
            }
            let (name, id) = (service.clone(), definition.id);
            let seen_ms = self.blocking(move |shared| Ok(shared.files.changed_ms(&name, id))).await;
            if seen_ms
                .ok()
                .flatten()
                .is_none_or(|seen_ms| now_ms.saturating_sub(seen_ms) < limits::GRACE_SEEN_MS)
            {
                continue;
            }
            let (wall_ms, survey) = (clock::wall_ms(), self.survey(service).await);
            let fingerprint = self.view(service).fingerprint;
            let permits = |report: &Report| report.permits_expiry(fingerprint, wall_ms);
            if !survey.iter().all(|(_, report)| report.as_ref().is_some_and(permits)) {
                continue;
            }
            // No other clock confirms that of a lone node.
            if survey.len() == 1 {
                let deleted = definition.clone();
                let running_ms = self.blocking(move |shared| Ok(grace::running_ms(shared, &deleted))).await;
                if running_ms.unwrap_or(0) < limits::GRACE_SEEN_MS {
                    continue;
                }
            }
            match self.edit(&definition.target(), Edit::Purge, Quorum::Majority).await {
                Ok(_) => tracing::info!(%service, "purging a service that was deleted seven days ago"),
                Err(error) => tracing::debug!(%service, error = error_chain(&error), "cannot purge yet"),
            }
        }
    }
}
