//! Collects the replicas' promises for a term, and fetches the log that a takeover replays.

use std::collections::BTreeMap;
use std::time::Duration;

use sustain_gossip::{Cluster, ForwardStream};
use sustain_log::internal::fetch_start;
use sustain_log::{Chain, Election, Member, NoQuorum, Plan, Point, Position, Reply, Request, Voter, encode};
use sustain_proto::wire::SnapshotSummary;
use sustain_proto::{NodeId, ServiceName, Term};
use sustain_store::error_chain;
use tokio::io::AsyncWriteExt;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout, timeout_at};

use crate::limits;
use crate::replica::log::{LogReplicas, read_message};
use crate::service::types::log_election::{Elected, NotElected, Origin};

/// The way to all replicas of one service.
#[derive(Clone)]
pub(super) struct Network {
    pub(super) service: ServiceName,
    pub(super) cluster: Cluster,
    pub(super) local: LogReplicas,
}

impl Network {
    /// Returns none for this node, whose replica needs no stream.
    pub(super) async fn connect(&self, node: NodeId) -> Result<Option<ForwardStream>, String> {
        if node == self.cluster.node_id() {
            return Ok(None);
        }
        self.cluster.open_log(node, self.service.clone()).await.map(Some).map_err(|error| error_chain(&error))
    }

    async fn ask(&self, stream: &mut Option<ForwardStream>, request: Request) -> Result<Reply, String> {
        let Some(stream) = stream else { return Ok(self.local.handle(&self.service, request).await) };
        let frame = encode(&request).map_err(|error| error.to_string())?;
        stream.write_all(&frame).await.map_err(|error| error.to_string())?;
        read_message(stream).await.map_err(|error| error.to_string())
    }

    /// Asks a member for its promise. One that accepts the stream within `connect_timeout` is alive, and gets much
    /// longer for its sync: a new term would only make it sync again.
    async fn promise(
        self,
        node: NodeId,
        term: Term,
        connect_timeout: Duration,
    ) -> Result<(NodeId, Reply, Option<ForwardStream>), String> {
        let connected = timeout(connect_timeout, self.connect(node)).await;
        let mut stream = connected.map_err(|_| "it does not answer")??;
        let asked = timeout(limits::PROMISE_TIMEOUT, self.ask(&mut stream, Request::Promise { term })).await;
        Ok((node, asked.map_err(|_| "its disk does not answer")??, stream))
    }
}

/// What a candidate wants to lead.
#[derive(Debug, Clone, Copy)]
pub(super) enum Purpose {
    /// A takeover, for which the failover machine proposes this snapshot.
    Restore(SnapshotSummary),
    /// A VM that runs already.
    Running { is_first_boot: bool },
}

pub(super) struct Campaign {
    pub(super) network: Network,
    pub(super) term: Term,
    pub(super) purpose: Purpose,
    pub(super) members: Vec<Member>,
    pub(super) is_forced: bool,
    /// How long a member may take to accept the request, and to answer it if its promise is not needed.
    pub(super) timeout: Duration,
}

impl Campaign {
    pub(super) async fn run(self) -> Result<Elected, NotElected> {
        let (term, mut answers, mut streams) = (self.term, JoinSet::new(), BTreeMap::new());
        for node in self.members.iter().filter(|member| member.is_reachable).map(|member| member.node) {
            answers.spawn(self.network.clone().promise(node, term, self.timeout));
        }
        let mut election = Election::new(term.node, self.members.clone(), self.is_forced);
        // A forced takeover loses least with all answers, and a new log gets its voters from them.
        let wants_all = self.is_forced || matches!(self.purpose, Purpose::Running { .. });
        let all_due = Instant::now() + if wants_all { self.timeout } else { Duration::ZERO };
        loop {
            let answer = if self.decide(&election).is_ok() {
                timeout_at(all_due, answers.join_next()).await.ok().flatten()
            } else {
                answers.join_next().await
            };
            match answer {
                None => break,
                Some(Ok(Ok((_, Reply::Superseded(greater), _)))) => {
                    return Err(NotElected::Superseded(greater));
                }
                Some(Ok(Ok((node, Reply::Standing(standing), stream)))) => {
                    election.promised(node, *standing);
                    streams.insert(node, stream);
                }
                Some(other) => {
                    tracing::debug!(service = %self.network.service, ?other, "a replica made no promise")
                }
            }
        }
        let (plan, voters) = self.decide(&election).map_err(NotElected::NoQuorum)?;
        let origin = match (plan, self.purpose) {
            (_, Purpose::Running { .. }) => Origin::Running,
            (Plan::Restore, Purpose::Restore(snapshot)) => Origin::Snapshot(snapshot),
            (Plan::Propose(snapshot), _) => return Err(NotElected::Propose(snapshot)),
            (Plan::Replay { source, from, until }, _) => {
                let start = fetch_start(&election, &from);
                let chain = self.fetch(streams.remove(&source).flatten(), start, until).await?;
                Origin::Log { chain: Box::new(chain), from }
            }
        };
        Ok(Elected { voters, last_index: election.last_index(), origin, is_forced: self.is_forced })
    }

    fn decide(&self, election: &Election) -> Result<(Plan, Vec<Voter>), NoQuorum> {
        match &self.purpose {
            Purpose::Restore(proposed) => election.decide(proposed),
            Purpose::Running { is_first_boot } => Ok((Plan::Restore, election.begin(*is_first_boot)?)),
        }
    }

    /// Fetches a replica's log. Its promise keeps that from changing.
    async fn fetch(
        &self,
        mut stream: Option<ForwardStream>,
        from: Point,
        until: Position,
    ) -> Result<Chain, NotElected> {
        let (mut chain, failed) = (Chain::new(from), |why: &str| NotElected::Fetch(why.to_owned()));
        let mut bytes = 0;
        while chain.last() != until {
            let (before, term) = (chain.last().index, self.term);
            let asked = self.network.ask(&mut stream, Request::Fetch { term, after: before });
            let reply =
                timeout(limits::LOG_FETCH_TIMEOUT, asked).await.map_err(|_| failed("it timed out"))?;
            let entries = match reply.map_err(NotElected::Fetch)? {
                Reply::Entries(entries) => entries,
                Reply::Superseded(greater) => return Err(NotElected::Superseded(greater)),
                Reply::Failed(why) => return Err(NotElected::Fetch(why)),
                _ => return Err(failed("the reply is unexpected")),
            };
            bytes += entries.iter().map(|entry| entry.payload().len() + 1).sum::<usize>();
            let is_intact = entries.into_iter().all(|entry| chain.put(entry));
            let is_within =
                chain.last().index <= until.index && bytes <= 2 * sustain_log::limits::REPLICA_BYTES_MAX;
            if !is_intact || !is_within || chain.last().index <= before {
                return Err(failed("the entries do not form the promised log"));
            }
        }
        Ok(chain)
    }
}
