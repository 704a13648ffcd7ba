//! Serves peers' `Ask` requests.

use std::sync::Arc;

use quinn::SendStream;
use sustain_base::error_chain;
use sustain_mesh::net::quic::STREAM_ABANDONED;
use sustain_mesh::net::responder::respond;
use sustain_proto::NodeId;
use sustain_proto::wire::{Ask, Denial, Granted, Lane, Response};
use tokio::sync::oneshot;

use super::Input;
use super::pending_requests::Decision;
use crate::replication::driver::Replication;
use crate::replication::logic::{Event, Pack, Part};
use crate::replication::storage::{PartList, ReplicaStore};
use crate::transfer::upload::{self, Sink};

/// Stream priority of staged packs. They go after other packs, which have priority 0.
const STAGED_PRIORITY: i32 = -1;

/// Asks the replicator for a decision, and sends the granted range or the denial.
pub(crate) async fn serve_ask(replication: &Arc<Replication>, peer: NodeId, ask: Ask, send: &mut SendStream) {
    let (answer, response) = oneshot::channel();
    let wants_list = ask.wants_list;
    if replication.messages.try_send(Input::Asked { from: peer, ask, answer }).is_err() {
        return respond(Lane::Bulk, send, &Response::Denied(Denial::Busy)).await;
    }
    match response.await {
        Ok(Decision::Granted { replicas, request, pack, part, range, is_staged }) => {
            if is_staged {
                // Fails only on a closed stream.
                let _ = send.set_priority(STAGED_PRIORITY);
            }
            if let Err(reason) = serve(replication, &replicas, (pack, part, range), wants_list, send).await {
                tracing::debug!(peer = %peer.short(), pack = %part.pack.short(), reason, "upload failed");
                // Also reset the stream if the failure came before the header. Fails only on a closed stream.
                let _ = send.reset(STREAM_ABANDONED);
            }
            replication.submit(Input::Event(Event::Served { to: peer, request })).await;
        }
        Ok(Decision::Denied(denial)) => respond(Lane::Bulk, send, &Response::Denied(denial)).await,
        Err(_) => respond(Lane::Bulk, send, &Response::refused("the node is stopping")).await,
    }
}

async fn serve(
    replication: &Arc<Replication>,
    replicas: &Arc<ReplicaStore>,
    (pack, part, range): (Pack, Part, (u64, u64)),
    wants_list: bool,
    send: &mut SendStream,
) -> Result<(), String> {
    let list = if wants_list {
        let replicas = replicas.clone();
        let listed = replication.net.tasks.blocking(move || replicas.list(&part, &pack)).await;
        let listed = listed.map_err(|error| error.to_string())?.map_err(|error| error_chain(&error))?;
        listed.ok_or("the part is not stored here")?
    } else {
        PartList { values: Vec::new(), sheet: None }
    };
    let header = Response::Granted(Granted { range, groups: list.values, sheet: list.sheet });
    let replicas = replicas.clone();
    let read = move |sink: &mut Sink<'_>| Ok(replicas.read(&part, &pack, range.0..range.1, sink)?);
    let sent = upload::send(&replication.net, send, &header, range.1 - range.0, read).await;
    sent.map_err(|error| error_chain(&error))
}
