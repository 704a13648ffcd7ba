//! Takes the driver's place on a public entry node, which lacks the service's key. It only tells the proxy where
//! clients go.

use sustain_gossip::Cluster;
use sustain_proto::ServiceName;
use sustain_proto::wire::{Call, Cursor, PowerState, Reply};
use tokio::sync::watch;
use tokio::time::sleep;

use super::routing::update;
use crate::limits::{CLIENT_CONNECT, PUBLIC_ENTRY_INTERVAL};
use crate::replica::observers::Observers;
use crate::service::commit::{Target, Upstream};
use crate::service::handle::Endpoints;
use crate::service::proxy::WaitingClients;

/// Sends the service's clients to the primary that this node hears. Runs until it is dropped.
pub(crate) async fn follow_primary(mut endpoints: Endpoints, cluster: Cluster, observers: Observers) {
    // A request to the handle must fail, because no driver would answer it.
    endpoints.inbox.close();
    let service = endpoints.handle.name();
    let is_stopped = watch::Sender::new(false);
    tokio::join!(
        route(service, &observers, is_stopped.subscribe(), &endpoints.target),
        follow_power(service, &observers, &cluster, &is_stopped, &endpoints.waiting),
    );
}

async fn route(
    service: &ServiceName,
    observers: &Observers,
    mut is_stopped: watch::Receiver<bool>,
    target: &watch::Sender<Target>,
) {
    let mut heard = observers.watch();
    let mut last: Option<Upstream> = None;
    loop {
        let chosen = match observers.followed(service) {
            _ if *is_stopped.borrow() => Target::Refuse,
            None => Target::Hold,
            Some(term) => {
                // Connections outlive a renewed term, because the VM does.
                last.take_if(|last| last.term.run() != term.run());
                // This node does not know whether the primary has replayed a log, so it names no origin.
                Target::Remote(*last.get_or_insert(Upstream { term, origin: None }))
            }
        };
        update(target, chosen);
        tokio::select! {
            Ok(()) = heard.changed() => {}
            Ok(()) = is_stopped.changed() => {}
            () = sleep(PUBLIC_ENTRY_INTERVAL) => {}
        }
    }
}

/// Asks the primary for the power state, which heartbeats lack. The state outlasts its primary, so a stopped service
/// refuses clients during a failover too.
async fn follow_power(
    service: &ServiceName,
    observers: &Observers,
    cluster: &Cluster,
    is_stopped: &watch::Sender<bool>,
    waiting: &WaitingClients,
) {
    let mut cursor = Cursor::default();
    loop {
        if let Some(term) = observers.followed(service) {
            let reply = cluster.call(term.node, service.clone(), Call::View(cursor), CLIENT_CONNECT).await;
            if let Ok(Reply::View(view)) = reply {
                cursor = view.cursor;
                if let (true, Some(power)) = (view.lifecycle.is_primary, view.lifecycle.power) {
                    update(is_stopped, power == PowerState::Stopped);
                    // A primary reports an update as a restart.
                    if power == PowerState::Restarting {
                        waiting.note_update();
                    }
                }
            }
        }
        sleep(PUBLIC_ENTRY_INTERVAL).await;
    }
}
