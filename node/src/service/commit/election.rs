//! Collects the replicas' promises for a term, and fetches the log that a takeover replays.

use std::collections::BTreeMap;
use std::time::Duration;

use sustain_base::error_chain;
use sustain_failover::synchronous::{Campaign, Elected, NotElected, Origin, Recovery};
use sustain_gossip::{Cluster, ForwardStream};
use sustain_log::{Election, Member, Reply, Request, encode};
use sustain_proto::{NodeId, ServiceName, Term};
use tokio::io::AsyncWriteExt;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout, timeout_at};

use crate::limits;
use crate::replica::log::{LogReplicas, read_message};

/// The way to all replicas of one service.
#[derive(Clone)]
pub(crate) struct Network {
    pub(crate) service: ServiceName,
    pub(crate) cluster: Cluster,
    pub(crate) local: LogReplicas,
}

impl Network {
    /// Returns none for this node, whose replica needs no stream.
    pub(crate) async fn connect(&self, node: NodeId) -> Result<Option<ForwardStream>, String> {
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

    /// Runs a campaign. A member has `answer_timeout` to accept the request, and to answer it if its promise is not
    /// needed.
    pub(crate) async fn campaign(
        self,
        campaign: Campaign,
        members: Vec<Member>,
        answer_timeout: Duration,
    ) -> Result<Elected, NotElected> {
        let term = campaign.term;
        let mut answers = JoinSet::new();
        for member in members.iter().filter(|member| member.is_reachable) {
            answers.spawn(self.clone().promise(member.node, term, answer_timeout));
        }
        let mut streams = BTreeMap::new();
        let mut election = Election::new(term.node, members, campaign.is_forced);
        let all_due =
            Instant::now() + if campaign.wants_all_promises() { answer_timeout } else { Duration::ZERO };
        loop {
            let answer = match campaign.decide(&election) {
                Err(NotElected::NoQuorum(_) | NotElected::Stale(_)) => answers.join_next().await,
                _ => timeout_at(all_due, answers.join_next()).await.ok().flatten(),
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
                Some(other) => tracing::debug!(service = %self.service, ?other, "a replica made no promise"),
            }
        }
        let mut elected = campaign.decide(&election)?;
        if let Origin::Log(recovery) = &mut elected.origin {
            self.fetch(streams, term, recovery).await?;
        }
        Ok(elected)
    }

    /// Fetches the log through the streams on which the replicas have promised. This node's replica has no stream.
    async fn fetch(
        &self,
        mut streams: BTreeMap<NodeId, Option<ForwardStream>>,
        term: Term,
        recovery: &mut Recovery,
    ) -> Result<(), NotElected> {
        while let Some(request) = recovery.next_request(term) {
            let stream = streams.entry(recovery.source()).or_default();
            let Ok(reply) = timeout(limits::LOG_FETCH_TIMEOUT, self.ask(stream, request)).await else {
                return Err(NotElected::Fetch("it timed out".to_owned()));
            };
            recovery.receive(reply.map_err(NotElected::Fetch)?)?;
        }
        Ok(())
    }
}
