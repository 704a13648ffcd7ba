//! The questions that nodes ask each other about their hosts. They travel as JSON in [`Call::Hosting`].

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use sustain_base::error_chain;
use sustain_gossip::{Cluster, Ports};
use sustain_proto::wire::{Call, Reply};
use sustain_proto::{NodeId, ServiceName};
use tokio::task::{JoinSet, spawn_blocking};

use super::Hosting;
use super::address::Fitness;
use super::address::choice::Claim;
use super::drain::Objection;
use super::survey::room_bytes;
use super::usage::Usage;
use crate::clock;
use crate::config::Consent;

/// How long a node may take to answer, which can include a sync.
const TIMEOUT: Duration = Duration::from_secs(10);

/// For how long a passed check counts. A node whose checks hang thus stops the heartbeat.
const CHECK_AGE_MAX: Duration = Duration::from_secs(30);

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Question {
    Report,
    /// Asks what speaks against switching `node` off, while the `drained` nodes may be off too.
    Objections {
        node: NodeId,
        drained: Vec<NodeId>,
    },
    /// Drains or undrains the receiver, which answers with its report.
    SetDrained(bool),
    /// Asks what the receiver offers to a new service.
    Offer,
    /// Asks what the receiver's configuration makes of it.
    Role,
    /// Asks whether the receiver has just passed its check for the heartbeat.
    Check,
    /// Tells the receiver of the sender's part in holding the cluster's address.
    Claim(Claim),
    /// Asks whether the receiver could hold this address.
    Examine(Ipv4Addr),
    /// Asks what memory and space the receiver uses.
    Usage,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Answer {
    Report(Report),
    Objections(Vec<(ServiceName, Objection)>),
    /// The node is a public entry node, whose answers count only as to whether it is drained.
    Untrusted,
    Failed(String),
    Offer {
        /// The space by which the node's store can grow.
        room_bytes: Option<u64>,
        /// Whether the node has the consent `outbound-lan`.
        reaches_lan: bool,
    },
    Role(Role),
    Passes(bool),
    Noted,
    Fitness(Fitness),
    Usage(Usage),
}

/// What a node's configuration makes of it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Role {
    /// Whether it lacks the cluster's secret.
    pub(crate) is_keyless: bool,
    /// Its `public-entry`.
    pub(crate) ports: Ports,
    /// The services in its file.
    pub(crate) services: Vec<ServiceName>,
}

/// What a node tells its peers about its host.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Report {
    /// The memory that would be available without its VMs. None if that is unknown, or if the node runs no VMs.
    pub(crate) capacity_bytes: Option<u64>,
    /// The memory that each service needs there.
    pub(crate) needs: BTreeMap<ServiceName, u64>,
    pub(crate) is_drained: bool,
    /// The free space for its store or its run directory, if that is nearly used up.
    pub(crate) scarce_disk_bytes: Option<u64>,
    /// The time until that space is used up at the recent rate, if that is less than a year.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) disk_left_ms: Option<u64>,
    /// Its clock when it answered, in milliseconds since 1970. Earlier releases do not report that.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) wall_ms: Option<u64>,
}

impl Hosting {
    /// Records whether this node has passed its check for the heartbeat.
    pub(crate) fn note_check(&self, passes: bool) {
        self.state.lock().passed_at = passes.then(Instant::now);
    }

    /// Answers the call of a peer without the cluster's secret. It may only ask for the report.
    pub(crate) async fn reply_to_keyless(self: Arc<Self>, bytes: Vec<u8>) -> Reply {
        match serde_json::from_slice(&bytes) {
            Ok(Question::Report) => self.reply(bytes).await,
            _ => Reply::Refused("a node without the cluster's secret may only ask for a report".to_owned()),
        }
    }

    /// Answers the call of a peer.
    pub(crate) async fn reply(self: Arc<Self>, bytes: Vec<u8>) -> Reply {
        let answer = match serde_json::from_slice(&bytes) {
            Ok(question) => self.answer(question).await,
            Err(error) => Answer::Failed(format!("it does not understand the request: {error}")),
        };
        // These types always encode.
        Reply::Hosting(serde_json::to_vec(&answer).unwrap_or_default())
    }

    async fn answer(self: Arc<Self>, question: Question) -> Answer {
        match question {
            Question::Report => {}
            Question::Offer if self.config.is_witness() => {
                return Answer::Failed("it is a witness".to_owned());
            }
            Question::Offer => {
                let settings = self.reloaded.borrow().clone();
                let reaches_lan = settings.allow.contains(&Consent::OutboundLan);
                let room = spawn_blocking(move || room_bytes(&settings.store, &settings.run)).await;
                return Answer::Offer { room_bytes: room.unwrap_or_default(), reaches_lan };
            }
            Question::Check => {
                return Answer::Passes(
                    self.state.lock().passed_at.is_some_and(|at| at.elapsed() < CHECK_AGE_MAX),
                );
            }
            Question::Claim(claim) => {
                self.note_claim(claim);
                return Answer::Noted;
            }
            Question::Examine(address) => return Answer::Fitness(self.examine(address).await),
            Question::Usage => {
                let failed = || Answer::Failed("it cannot measure its usage".to_owned());
                return self
                    .usage()
                    .await
                    .map_or_else(failed, |usage| Answer::Usage(Arc::unwrap_or_clone(usage)));
            }
            Question::Role => {
                return Answer::Role(Role {
                    is_keyless: self.config.secret_file.is_none(),
                    ports: self.reloaded.borrow().public_entry.clone(),
                    services: self.config.services.iter().map(|service| service.name.clone()).collect(),
                });
            }
            Question::Objections { node, drained } => {
                // The node may be switched off before this one has asked for its next report.
                if drained.contains(&node) && self.config.own().is_some_and(|own| own.id != node) {
                    self.clone().remember_drained(node, true);
                }
                return Answer::Objections(self.objections(node, drained));
            }
            Question::SetDrained(is_drained) => {
                if let Err(error) = self.clone().set_drained(is_drained).await {
                    return Answer::Failed(format!("cannot change {}: {error}", self.drain_file().display()));
                }
            }
        }
        Answer::Report(Report { wall_ms: Some(clock::wall_ms()), ..self.state.lock().own.clone() })
    }

    /// Asks a member, which may be this node, and keeps its report.
    pub(crate) async fn ask(self: Arc<Self>, cluster: Cluster, node: NodeId, question: Question) -> Answer {
        if node == cluster.node_id() {
            return self.answer(question).await;
        }
        let sent_ms = clock::wall_ms();
        let answer = call(&cluster, node, &question).await.unwrap_or_else(Answer::Failed);
        if let Answer::Report(report) = &answer {
            let offset_ms =
                report.wall_ms.map_or(0, |theirs_ms| least_offset_ms(sent_ms, theirs_ms, clock::wall_ms()));
            self.state.lock().clock_offsets_ms.insert(node, offset_ms);
            self.state.lock().peers.insert(node, report.clone());
            self.remember_drained(node, report.is_drained);
        }
        answer
    }

    /// Asks all reachable members, including this node.
    pub(crate) async fn ask_all(
        self: &Arc<Self>,
        cluster: &Cluster,
        question: &Question,
    ) -> Vec<(NodeId, Answer)> {
        let reachable = cluster.peers().into_iter().filter(|status| status.reachable);
        let mut asking = JoinSet::new();
        for node in reachable.map(|status| status.peer.id).chain([cluster.node_id()]) {
            let answer = self.clone().ask(cluster.clone(), node, question.clone());
            asking.spawn(async move { (node, answer.await) });
        }
        asking.join_all().await
    }
}

/// How far a clock is at least ahead of this node's, if it showed `theirs_ms` at some time between the other two.
fn least_offset_ms(sent_ms: u64, theirs_ms: u64, received_ms: u64) -> i64 {
    let own_ms = theirs_ms.max(sent_ms).min(received_ms);
    i64::try_from(i128::from(theirs_ms) - i128::from(own_ms)).unwrap_or(i64::MAX)
}

async fn call(cluster: &Cluster, node: NodeId, question: &Question) -> Result<Answer, String> {
    let ignored = ServiceName::new("hosting").map_err(|error| error.to_string())?;
    let bytes = serde_json::to_vec(question).map_err(|error| error.to_string())?;
    let is_untrusted = cluster.restriction(node).is_some_and(|it| it.is_public_witness());
    match cluster.call(node, ignored, Call::Hosting(bytes), TIMEOUT).await {
        Ok(Reply::Hosting(bytes)) if is_untrusted => Ok(vetted(&bytes)),
        Ok(Reply::Hosting(bytes)) => serde_json::from_slice(&bytes).map_err(|error| error.to_string()),
        Ok(Reply::NoService) => Ok(Answer::Untrusted),
        Ok(Reply::Refused(why)) => Err(why),
        Ok(_) => Err("its reply is invalid".to_owned()),
        Err(error) => Err(error_chain(&error)),
    }
}

/// Reduces the answer of a public entry node to whether it is drained.
fn vetted(bytes: &[u8]) -> Answer {
    match serde_json::from_slice(bytes) {
        Ok(Answer::Report(report)) => {
            Answer::Report(Report { is_drained: report.is_drained, ..Report::default() })
        }
        _ => Answer::Untrusted,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_answer_is_no_evidence_of_a_wrong_clock() {
        assert_eq!(
            [500, 1_000, 8_000, 9_500].map(|theirs| least_offset_ms(1_000, theirs, 9_000)),
            [-500, 0, 0, 500]
        );
    }

    #[test]
    fn a_public_entry_node_can_say_only_whether_it_is_drained() {
        let vet = |answer: Answer| vetted(&serde_json::to_vec(&answer).unwrap());
        let drained = Report { is_drained: true, ..Report::default() };
        let boast = Report { capacity_bytes: Some(1), wall_ms: Some(1), ..drained.clone() };
        assert_eq!(vet(Answer::Report(boast)), Answer::Report(drained));
        assert_eq!(vet(Answer::Objections(Vec::new())), Answer::Untrusted);
    }

    #[test]
    fn the_messages_are_frozen() {
        let node = NodeId::from_bytes([1; 32]);
        let web: ServiceName = "web".parse().unwrap();
        let needs = [(web.clone(), 2)].into();
        let report = Report {
            capacity_bytes: Some(3),
            needs,
            is_drained: true,
            scarce_disk_bytes: Some(1),
            disk_left_ms: None,
            wall_ms: None,
        };
        let questions = [
            Question::Report,
            Question::Objections { node, drained: vec![node] },
            Question::SetDrained(true),
        ];
        let answers = [Answer::Report(report), Answer::Objections(vec![(web, Objection::NoMajority)])];
        let encoded = [serde_json::to_vec(&questions).unwrap(), serde_json::to_vec(&answers).unwrap()];
        let frozen = crate::frozen::assert_bytes("hosting-messages", &encoded);
        assert_eq!(serde_json::from_slice::<Vec<Question>>(&frozen[0]).unwrap(), questions);
        assert_eq!(serde_json::from_slice::<Vec<Answer>>(&frozen[1]).unwrap(), answers);
    }

    #[test]
    fn objections_and_failures_are_frozen() {
        let objections = [
            Objection::NoSuccessor,
            Objection::StillThere,
            Objection::Unsettled,
            Objection::Fetching,
            Objection::LateVoters,
        ];
        let web: ServiceName = "web".parse().unwrap();
        let answers = [
            Answer::Objections(objections.map(|objection| (web.clone(), objection)).into()),
            Answer::Failed("refused".to_owned()),
            Answer::Objections(vec![(web, Objection::Unproven)]),
        ];
        crate::frozen::assert_values(
            "hosting-answer",
            &answers,
            |value| serde_json::to_vec(value).unwrap(),
            |bytes| serde_json::from_slice(bytes).unwrap(),
        );
    }

    #[test]
    fn the_messages_of_version_9_are_frozen() {
        assert_eq!(serde_json::to_string(&Question::Role).unwrap(), r#""role""#);
        assert_eq!(serde_json::to_string(&Question::Check).unwrap(), r#""check""#);
        assert_eq!(serde_json::to_string(&Answer::Passes(true)).unwrap(), r#"{"passes":true}"#);
        let examine = Question::Examine([192, 0, 2, 100].into());
        assert_eq!(
            serde_json::to_string(&[examine, Question::Usage]).unwrap(),
            r#"[{"examine":"192.0.2.100"},"usage"]"#
        );
        let answers =
            [Answer::Noted, Answer::Fitness(Fitness::Used), Answer::Fitness(Fitness::Unable("a".to_owned()))];
        assert_eq!(
            serde_json::to_string(&answers).unwrap(),
            r#"["noted",{"fitness":"used"},{"fitness":{"unable":"a"}}]"#
        );
        let ports = ["443".parse().unwrap()].into();
        let role = Answer::Role(Role { is_keyless: true, ports, services: vec!["web".parse().unwrap()] });
        crate::frozen::assert_values(
            "hosting-answer-9",
            &[role],
            |value| serde_json::to_vec(value).unwrap(),
            |bytes| serde_json::from_slice(bytes).unwrap(),
        );
    }

    #[test]
    fn the_messages_of_version_8_are_frozen() {
        assert_eq!(serde_json::to_string(&Question::Offer).unwrap(), r#""offer""#);
        let answers = [
            Answer::Offer { room_bytes: Some(300), reaches_lan: true },
            Answer::Offer { room_bytes: None, reaches_lan: false },
            Answer::Report(Report { wall_ms: Some(5), ..Report::default() }),
        ];
        crate::frozen::assert_values(
            "hosting-answer-8",
            &answers,
            |value| serde_json::to_vec(value).unwrap(),
            |bytes| serde_json::from_slice(bytes).unwrap(),
        );
    }
}
