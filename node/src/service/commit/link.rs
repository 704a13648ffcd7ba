//! Carries the leader's requests to one replica, and its replies back.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Instant;

use sustain_gossip::ForwardStream;
use sustain_log::{Reply, Request};
use tokio::io::AsyncWriteExt;
use tokio::sync::watch;
use tokio::time::sleep;

use super::election::Network;
use super::shared_log::{Link, SharedLog};
use crate::clock::millis;
use crate::limits::LOG_RETRY;
use crate::replica::log::read_message;

/// Runs until it is aborted.
pub(crate) async fn run(network: Network, log: Arc<SharedLog>, link: Link) {
    loop {
        let Err(why) = match network.connect(link.0).await {
            Ok(Some(stream)) => remote(&log, link, &network, stream).await,
            Ok(None) => local(&log, link, &network).await,
            Err(why) => Err(why),
        };
        log.replied(link, Err(why));
        sleep(LOG_RETRY).await;
    }
}

async fn next_request(log: &SharedLog, link: Link, changes: &mut watch::Receiver<()>) -> Request {
    loop {
        changes.mark_unchanged();
        if let Some(request) = log.request_for(link) {
            return request;
        }
        // The log owns the sender.
        let _ = changes.changed().await;
    }
}

async fn pass_on(log: &SharedLog, link: Link, reply: Reply) {
    // The leader would ask again at once.
    if matches!(reply, Reply::Failed(_)) {
        sleep(LOG_RETRY).await;
    }
    log.replied(link, Ok(reply));
}

async fn local(log: &SharedLog, link: Link, network: &Network) -> Result<Infallible, String> {
    let mut changes = log.changes();
    loop {
        let (request, began) = (next_request(log, link, &mut changes).await, Instant::now());
        let reply = network.local.handle(&network.service, request).await;
        if matches!(reply, Reply::Appended(_)) {
            log.meter.lock().sync_ms.add(began.elapsed().as_secs_f64() * 1e3);
        }
        pass_on(log, link, reply).await;
    }
}

/// Requests do not wait for replies.
async fn remote(
    log: &SharedLog,
    link: Link,
    network: &Network,
    stream: ForwardStream,
) -> Result<Infallible, String> {
    let ((mut replies, mut requests), mut changes) = (tokio::io::split(stream), log.changes());
    let send = async {
        loop {
            let request = next_request(log, link, &mut changes).await;
            let start = |pass| network.local.carrier.send(&network.service, pass);
            let message = log.route(link.0, request, millis(network.cluster.round_trip()), start);
            requests.write_all(&message.encode().map_err(std::io::Error::other)?).await?;
        }
    };
    let receive = async {
        loop {
            pass_on(log, link, read_message(&mut replies).await?).await;
        }
    };
    let ended: std::io::Result<Infallible> =
        tokio::select! { ended = send => ended, ended = receive => ended };
    ended.map_err(|error| format!("the connection has ended: {error}"))
}
