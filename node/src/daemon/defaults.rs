//! Decides once which defaults each service of the configuration has, so that no upgrade changes one that has run.
//!
//! The first of these applies: the key `defaults`, the record, snapshots that an earlier release has left in the store,
//! and the settings of a peer that runs the service. A service for which none does is new.

use std::sync::Arc;
use std::time::Duration;

use sustain_base::replace_file;
use sustain_gossip::Cluster;
use sustain_proto::ServiceName;
use sustain_proto::wire::{Call, Cursor, Reply};
use sustain_store::Store;
use sustain_vmdriver::{Accel, host_cpu};
use tokio::sync::watch;
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{sleep, timeout};

use super::instance::Reserved;
use super::wanted::{self, Wanted};
use crate::config::comparison::{Definition, difference};
use crate::config::defaults::{Record, read_record, record_file};
use crate::config::drivers::machine_of;
use crate::config::{Config, Defaults};
use crate::limits;

/// How long a starting node waits to hear how its peers run a service that is new to it.
const PEERS_TIMEOUT: Duration = limits::PEERS_PATIENCE;

/// Decides what this node's own files tell. The cluster must not have started, because it adds snapshots.
pub(super) async fn recall(mut config: Config, store: &Store) -> Arc<Config> {
    let directory = config.store.clone();
    let read = spawn_blocking(move || read_record(&directory)).await;
    let has_snapshots = |name: &ServiceName| !store.snapshots_known(name).is_empty();
    let mut record = match read.unwrap_or_else(|error| Err(error.into())) {
        Ok(Some(record)) => record,
        Ok(None) => {
            let earlier = config.services.iter().filter(|service| has_snapshots(&service.name));
            earlier.map(|service| (service.name.clone(), Defaults::Former)).collect()
        }
        // The snapshots may be this release's, so they are no reason for weaker settings.
        Err(error) => {
            tracing::warn!(%error, "cannot read which defaults the services have; asking the other nodes");
            Record::new()
        }
    };
    // A service that is taken out of the file for a while continues from its snapshots, as it was.
    record
        .retain(|name, _| has_snapshots(name) || config.services.iter().any(|service| service.name == *name));
    for service in &config.services {
        record
            .extend(config.written_defaults(&service.name).map(|defaults| (service.name.clone(), defaults)));
    }
    config.recorded_defaults = record;
    save(&config).await;
    Arc::new(config)
}

/// Decides the remaining services with the help of the peers. Returns the configuration, and its services as they run.
pub(super) async fn settle(
    reloaded: &watch::Sender<Arc<Config>>,
    in_file: Vec<(Wanted, Reserved)>,
    cluster: &Cluster,
) -> (Arc<Config>, Vec<(Wanted, Reserved)>) {
    let mut config = Config::clone(&reloaded.borrow());
    let mut asking = JoinSet::new();
    for service in config.services.iter().filter(|it| !config.recorded_defaults.contains_key(&it.name)) {
        let former = config.file_service(service, Defaults::Former).resolve().agreed();
        let current = config.file_service(service, Defaults::Current).resolve().agreed();
        let cluster = cluster.clone();
        let name = service.name.clone();
        asking.spawn(async move {
            let theirs = timeout(PEERS_TIMEOUT, definition_of_peer(&cluster, &name)).await;
            let is_former = theirs.ok().flatten().is_some_and(|theirs| is_former(&theirs, former, &current));
            (name, if is_former { Defaults::Former } else { Defaults::Current })
        });
    }
    if !asking.is_empty() {
        config.recorded_defaults.extend(asking.join_all().await);
        save(&config).await;
    }
    let mut services = Vec::new();
    for ((mut wanted, stored), (_, reserved)) in
        wanted::in_file(&config).into_iter().zip(config.file_services()).zip(in_file)
    {
        if stored.hardware.cpu.is_none() && wanted.settings.defaults == Defaults::Current {
            defend_cpu(&mut wanted).await;
        }
        services.push((wanted, reserved));
    }
    let config = Arc::new(config);
    reloaded.send_replace(config.clone());
    (config, services)
}

/// Whether a peer has the former default in every setting for which the defaults make a difference.
fn is_former(theirs: &Definition, mut former: Definition, current: &Definition) -> bool {
    former.retain(|setting| !current.contains(setting));
    !former.is_empty() && difference(&former, theirs).is_none()
}

/// Waits for a peer that runs the service, and returns its settings. Returns none once every peer has said that it does
/// not run it.
async fn definition_of_peer(cluster: &Cluster, service: &ServiceName) -> Option<Definition> {
    let mut asking = JoinSet::new();
    for peer in cluster.peers().into_iter().map(|status| status.peer.id) {
        let cluster = cluster.clone();
        let service = service.clone();
        asking.spawn(async move {
            loop {
                match cluster.call(peer, service.clone(), Call::View(Cursor::default()), PEERS_TIMEOUT).await
                {
                    Ok(Reply::View(view)) => return Some(view.readiness.definition),
                    Ok(Reply::NoService | Reply::LogEnd(..) | Reply::Refused(_)) => return None,
                    _ => sleep(limits::PEERS_LOOK).await,
                }
            }
        });
    }
    while let Some(answer) = asking.join_next().await {
        if let Ok(Some(definition)) = answer {
            return Some(definition);
        }
    }
    None
}

/// Gives a guest that this node boots under KVM the defences of its processor. Snapshots carry the model to the others.
async fn defend_cpu(wanted: &mut Wanted) {
    if wanted.settings.vm.as_ref().is_none_or(|vm| vm.accel == Accel::Tcg) {
        return;
    }
    let machine = machine_of(&wanted.settings);
    // The check of the host reports a QEMU that does not work.
    if let Ok(Ok((Accel::Kvm, cpu))) = spawn_blocking(move || host_cpu(&machine)).await {
        wanted.settings.cpu = Some(cpu.portable().to_string());
    }
}

/// Writes the record, unless it is unchanged. A node with a full disk must still start.
async fn save(config: &Config) {
    let store = config.store.clone();
    let record = config.recorded_defaults.clone();
    let write = move || {
        if read_record(&store).is_ok_and(|stored| stored.as_ref() == Some(&record)) {
            return Ok(());
        }
        replace_file(
            &record_file(&store),
            toml::to_string(&record).map_err(std::io::Error::other)?.as_bytes(),
        )
    };
    if let Err(error) = spawn_blocking(write).await.unwrap_or_else(|error| Err(error.into())) {
        tracing::warn!(%error, "cannot record which defaults the services have");
    }
}
