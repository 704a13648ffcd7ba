//! The table of admin routes. The daemon's handlers and the calls of `snapctl` are both checked against its types.

use std::collections::BTreeSet;
use std::marker::PhantomData;
use std::net::Ipv4Addr;

use axum::http::Method;
use serde::Serialize;
use serde_json::Value;
use sustain_proto::wire::PowerState;
use sustain_proto::{Held, ServiceName};
use sustain_store::{NamedPin, ServiceKeys, VerifyReport};

pub use super::access::relay::InputQuery;
use super::access::{AccessCall, AccessReply, ExportCall};
pub use super::address::AddressChange;
pub use super::capacity::{Host, NodeUsage};
pub use super::common_cpu::CpuModel;
use super::doctor::Finding;
use super::drain::{DrainCall, Draining};
use super::lifecycle::{ChooseCall, Chosen, Outcome, PowerCall, RollbackCall, TakeOverCall};
pub use super::notifications::{HeartbeatState, Notifications, NotifyChange, RecipientState};
pub use super::pins::Pinned;
use super::report::NodeReport;
use super::resolve::{ResolveCall, Resolved};
use super::services::{Changed, CreateProgress, DeleteCall, Editable, ServiceView, SetCall};
pub use super::time_zone::ClusterZone;
use super::types::{
    CopyCall, Copying, DeclareLostCall, EventsQuery, GatherCall, GatherProgress, InviteCall, Invited,
    MoveCall, Moving, PushCall, RemoveCall, Removed, ServiceCall,
};
pub use super::types::{GatherOptions, GatherQuery, InviteEntryCall, LogEntry, StatusQuery, Warned};
pub use super::update::{SeedCall, UpdateCall};
use crate::archive::configure::{ArchiveChange, ArchiveEffect};
use crate::archive::settings::ArchiveSettings;
use crate::archive::{ArchiveCall, ArchiveOutcome, ArchiveReport};
use crate::config::{Consent, ServiceSpec};
use crate::definitions::{KeyChange, KeysForgotten};
use crate::events::NodeEvent;
pub use crate::ops::operations::paths::CallerView;
use crate::ops::operations::{GatherOutput, PushOutput};
use crate::ops::upgrade::{UpgradeCall, UpgradeOutput};
use crate::ops::upkeep::{GcCall, GcOutput, PinCall, RebaseCall, RebaseOutput, UnpinCall};
use crate::ops::verify::VerifyCall;
pub use crate::service::access::protocol::RAW_PART_BYTES;
use crate::service::requests::Freed;
pub use crate::service::requests::Seed;
use crate::service::{DrillOutcome, Loss};

macro_rules! routes {
    (@method Get) => { Method::GET };
    (@method Post) => { Method::POST };
    ($(#[$doc:meta] $name:ident: $method:ident<$($types:ty),*> = $path:literal;)*) => {
        $(
            #[$doc]
            pub const $name: $method<$($types),*> =
                Route::new(Endpoint { method: routes!(@method $method), path: $path, query: String::new() });
        )*

        #[cfg(test)]
        pub(super) fn all() -> Vec<Endpoint> {
            vec![$($name.endpoint),*]
        }
    };
}

routes! {
    /// Reports the node's status.
    STATUS: Get<StatusQuery, NodeReport> = "/v1/status";
    /// Lists recent events, and can wait for the next one.
    EVENTS: Get<EventsQuery, Vec<NodeEvent>> = "/v1/events";
    /// Tells whether a service runs on this node with a gateway.
    HAS_GATEWAY: Get<ServiceCall, bool> = "/v1/gateway";
    /// Finds the CPU model that all nodes can give a service.
    COMMON_CPU: Post<ServiceSpec, Warned<CpuModel>> = "/v1/services/common-cpu";
    /// Lists the entries of `allow` that are in effect.
    ALLOWED: Get<(), BTreeSet<Consent>> = "/v1/allowed";
    /// Reports what each reachable node that stores snapshots offers to a new service.
    HOSTS: Get<(), Vec<Host>> = "/v1/hosts";
    /// Reports the memory and the space that each node uses.
    USAGE: Get<(), Vec<NodeUsage>> = "/v1/usage";
    /// Examines the daemon, with its user, sandbox and peers.
    DOCTOR: Get<(), Vec<Finding>> = "/v1/doctor";

    /// Stores files as a snapshot, which is then replicated.
    PUSH: Post<PushCall, PushOutput, CallerView> = "/v1/push";
    /// Restores a snapshot. The gather is cancelled if the caller disconnects.
    GATHER: Post<GatherCall, GatherOutput, GatherOptions> = "/v1/gather";
    /// Reports the progress of a gather.
    GATHER_PROGRESS: Get<GatherQuery, Option<GatherProgress>> = "/v1/gather";
    /// Lists a service's snapshots on this node, oldest first.
    LOG: Get<ServiceCall, Vec<LogEntry>> = "/v1/log";
    /// Makes a snapshot with all of a running service's work so far due within seconds, and returns its position.
    SAVE: Post<ServiceCall, Option<Held>> = "/v1/save";
    /// Turns the newest delta of pushed files into a base.
    REBASE: Post<RebaseCall, RebaseOutput> = "/v1/rebase";
    /// Collects garbage.
    GC: Post<GcCall, GcOutput> = "/v1/gc";
    /// Has a service's primary collect its garbage now.
    COLLECT_SERVICE: Post<ServiceCall, Freed> = "/v1/services/gc";
    /// Pins a snapshot.
    PIN: Post<PinCall, Warned<Pinned>> = "/v1/pin";
    /// Removes a pin.
    UNPIN: Post<UnpinCall, ()> = "/v1/unpin";
    /// Lists the pins that this node knows.
    PINS: Get<(), Vec<NamedPin>> = "/v1/pins";
    /// Verifies the store.
    VERIFY: Post<VerifyCall, VerifyReport> = "/v1/verify";
    /// Moves the cluster to the newest formats.
    UPGRADE: Post<UpgradeCall, UpgradeOutput> = "/v1/upgrade";

    /// Reports the state of the archive, if this node has one.
    ARCHIVE: Get<(), Option<ArchiveReport>> = "/v1/archive";
    /// Replaces or removes this node's archive settings.
    SET_ARCHIVE: Post<Option<ArchiveSettings>, ()> = "/v1/archive";
    /// Changes this node's archive settings and the archive's retention, or reports what that would do.
    CHANGE_ARCHIVE: Post<ArchiveChange, ArchiveEffect> = "/v1/archive/change";
    /// Downloads a service's latest snapshot from the archive, and tests whether it resumes.
    DRILL_ARCHIVE: Post<ServiceCall, DrillOutcome> = "/v1/archive/drill";
    /// Uploads all services now. The upload continues if the caller disconnects.
    RUN_ARCHIVE: Post<ArchiveCall, ArchiveOutcome> = "/v1/archive/run";
    /// Records the services in whose archive a verification has found damage.
    SET_ARCHIVE_DAMAGE: Post<Vec<ServiceName>, ()> = "/v1/archive/damage";

    /// Lists the keys of each service.
    KEYS: Get<(), Vec<ServiceKeys>> = "/v1/keys";
    /// Gives a created service a new key.
    CHANGE_KEY: Post<ServiceCall, KeyChange> = "/v1/keys/change";
    /// Removes the unused keys of a created service.
    FORGET_KEYS: Post<ServiceCall, KeysForgotten> = "/v1/keys/forget";
    /// Records the last export of a recovery file, and tells whether some exported file is current.
    CHECK_EXPORT: Post<(), bool> = "/v1/keys/exported";
    /// Fails unless this node may remove older secrets from a service's file, or without a name from the cluster's.
    CHECK_FORGET: Post<Option<ServiceName>, ()> = "/v1/keys/check-forget";
    /// Issues a single-use join token.
    INVITE: Post<InviteCall, Warned<Invited>> = "/v1/invite";
    /// Issues a single-use join token for a witness.
    INVITE_WITNESS: Post<InviteCall, Warned<Invited>> = "/v1/invite/witness";
    /// Creates an invitation for a witness that may only pass clients to some ports.
    INVITE_ENTRY: Post<InviteEntryCall, Warned<Invited>> = "/v1/invite/public-entry";
    /// Removes a member permanently.
    REMOVE: Post<RemoveCall, Warned<Removed>> = "/v1/remove";
    /// Makes a node move its services away, unless switching it off would stop one.
    DRAIN: Post<DrainCall, Draining> = "/v1/drain";
    /// Tells what keeps a drained node from being switched off, and changes nothing.
    DRAIN_PROGRESS: Post<DrainCall, Draining> = "/v1/drain/progress";
    /// Lets a drained node run services again.
    UNDRAIN: Post<DrainCall, Draining> = "/v1/undrain";

    /// Reports the time zone in which retention counts days.
    TIME_ZONE: Get<(), ClusterZone> = "/v1/time-zone";
    /// Changes it.
    SET_TIME_ZONE: Post<String, ClusterZone> = "/v1/time-zone";
    /// Sets or removes the address at which clients reach all services, and waits for its holder.
    SET_ADDRESS: Post<Option<Ipv4Addr>, AddressChange> = "/v1/address";
    /// Lists the recipients of notifications, and the state of the heartbeat.
    NOTIFICATIONS: Get<(), Notifications> = "/v1/notifications";
    /// Changes them.
    CHANGE_NOTIFICATIONS: Post<NotifyChange, Notifications> = "/v1/notifications";
    /// Sends a test message to each recipient.
    TEST_NOTIFICATIONS: Post<(), Notifications> = "/v1/notifications/test";

    /// Lists the services, including deleted ones.
    SERVICES: Get<(), Vec<ServiceView>> = "/v1/services";
    /// Returns a service's definition, as the reachable nodes know it.
    DEFINITION: Get<ServiceCall, Editable> = "/v1/services/definition";
    /// Fails if a service cannot be created.
    CHECK_SERVICE: Post<ServiceSpec, ()> = "/v1/services/check";
    /// Warns if a service with these settings could not run, or could not survive a failure.
    FORECAST: Post<ServiceSpec, Vec<String>> = "/v1/services/forecast";
    /// Fails if the members cannot run a synchronous service.
    CHECK_SYNC: Get<ServiceCall, ()> = "/v1/services/check-sync";
    /// Fails if the members cannot read the settings that concern clients.
    CHECK_CLIENTS: Get<ServiceCall, ()> = "/v1/services/check-clients";
    /// Creates a service from a [`CreateCall`](super::services::CreateCall) and its files.
    CREATE_SERVICE: Post<Upload, Changed> = "/v1/services/create";
    /// Reports the progress of a creation.
    CREATE_PROGRESS: Get<ServiceCall, Option<CreateProgress>> = "/v1/services/create";
    /// Replaces a service's settings.
    SET_SERVICE: Post<SetCall, Changed> = "/v1/services/set";
    /// Deletes a service, and keeps its snapshots for a while.
    DELETE_SERVICE: Post<DeleteCall, Changed> = "/v1/services/delete";
    /// Brings a deleted service back.
    UNDELETE_SERVICE: Post<DeleteCall, Changed> = "/v1/services/undelete";
    /// Destroys a service and its snapshots.
    PURGE_SERVICE: Post<DeleteCall, Changed> = "/v1/services/purge";

    /// Stops, starts or restarts a service, and responds once that is durable.
    POWER: Post<PowerCall, Outcome> = "/v1/power";
    /// Reports a service's power state, if the service has a primary.
    POWER_STATE: Get<ServiceCall, Option<PowerState>> = "/v1/power";
    /// Finds the snapshot for a rollback, and changes nothing.
    CHOOSE_ROLLBACK: Post<ChooseCall, Chosen> = "/v1/rollback/choose";
    /// Returns a service to a snapshot, and responds once that is durable.
    ROLLBACK: Post<RollbackCall, Outcome> = "/v1/rollback";
    /// Switches to a staged version, or returns to the previous state if that does not become healthy.
    UPDATE: Post<UpdateCall, Outcome> = "/v1/update";
    /// Shuts a guest down, and boots it with a new cloud-init seed.
    REPLACE_SEED: Post<SeedCall, Option<Outcome>> = "/v1/seed";
    /// Orders a takeover, and responds once the service has a primary.
    TAKE_OVER: Post<TakeOverCall, Outcome> = "/v1/take-over";
    /// Begins a handover.
    MOVE: Post<MoveCall, Moving> = "/v1/move";
    /// Starts or stops copies of a service.
    COPY: Post<CopyCall, Copying> = "/v1/copy";
    /// Chooses the branch that continues, and pins the others.
    RESOLVE: Post<ResolveCall, Resolved> = "/v1/resolve";
    /// Abandons an unmerged branch.
    DECLARE_LOST: Post<DeclareLostCall, Loss> = "/v1/declare-lost";
    /// Tests whether this node could take over.
    DRILL: Post<ServiceCall, DrillOutcome> = "/v1/drill";
    /// Passes a console or exec request to the primary.
    ACCESS: Post<AccessCall, AccessReply> = "/v1/access";
    /// Passes a raw part of an upload to the primary, and returns the offset to continue at.
    ACCESS_INPUT: Post<Octets, u64, InputQuery> = "/v1/access/input";
    /// Streams a disk as [`ExportEvent`](super::access::ExportEvent)s, until the caller disconnects.
    EXPORT: Post<ExportCall, Stream> = "/v1/export";
}

/// A `GET` route with the query `Q` and the response `R`. The query `()` has no parameters.
pub type Get<Q, R> = Route<Q, NoBody, R>;

/// A `POST` route with the body `B`, the response `R` and the query `Q`.
pub type Post<B, R, Q = ()> = Route<Q, B, R>;

/// The body of a `GET` request.
pub enum NoBody {}

/// A request body in the format of an [upload](super::services::upload), and of any length.
pub enum Upload {}

/// A request body of raw bytes.
pub enum Octets {}

/// A response that is a stream of bytes, and not one JSON value.
pub enum Stream {}

/// A route with the types of its query, request body and response.
pub struct Route<Q, B, R> {
    /// The part of the route that does not depend on those types.
    pub endpoint: Endpoint,
    types: PhantomData<fn(Q, B) -> R>,
}

impl<Q, B, R> Route<Q, B, R> {
    const fn new(endpoint: Endpoint) -> Self {
        Self { endpoint, types: PhantomData }
    }

    /// Fills in the query, as a client must before it calls a route that has one.
    #[must_use]
    pub fn query(self, query: &Q) -> Route<(), B, R>
    where
        Q: Serialize,
    {
        // A query is a struct of strings, numbers and flags, which always converts.
        let fields = serde_json::to_value(query).unwrap_or_default();
        Route::new(Endpoint { query: query_string(&fields), ..self.endpoint })
    }

    /// Leaves the response as JSON, for a client that prints it with the fields of any release.
    #[must_use]
    pub fn untyped(self) -> Route<Q, B, Value> {
        Route::new(self.endpoint)
    }
}

impl<R> Get<ServiceCall, R> {
    /// Fills in a query that names only a service.
    #[must_use]
    pub fn of(self, service: &ServiceName) -> Get<(), R> {
        self.query(&ServiceCall { service: service.clone() })
    }
}

/// The method and the target of a request.
#[derive(Debug)]
pub struct Endpoint {
    /// The HTTP method.
    pub method: Method,
    pub(super) path: &'static str,
    query: String,
}

impl Endpoint {
    /// The path, followed by the query.
    #[must_use]
    pub fn uri(&self) -> String {
        format!("{}{}", self.path, self.query)
    }
}

/// Encodes the fields that are not null. Service names and file identities, the only strings, need no escaping.
fn query_string(fields: &Value) -> String {
    let mut query = String::new();
    for (name, value) in fields.as_object().into_iter().flatten() {
        let separator = if query.is_empty() { '?' } else { '&' };
        match value {
            Value::Null => {}
            Value::String(text) => query += &format!("{separator}{name}={text}"),
            other => query += &format!("{separator}{name}={other}"),
        }
    }
    query
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    /// The first column of a table has a method in its heading, and paths in its rows.
    #[test]
    fn the_reference_lists_exactly_these_routes() {
        let page = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/reference/admin-api.md");
        let page = std::fs::read_to_string(page).unwrap();
        let (admin, _) = page.split_once("## The HTTP port").unwrap();
        let cells = admin.lines().filter_map(|line| line.strip_prefix('|')?.split('|').next());
        let mut method = "";
        let mut documented = BTreeSet::new();
        for code in cells.flat_map(|cell| cell.split('`').skip(1).step_by(2)) {
            if code.starts_with('/') {
                documented.insert(format!("{method} {}", code.split('?').next().unwrap()));
            } else {
                method = code;
            }
        }
        let defined = all().iter().map(|it| format!("{} {}", it.method, it.path)).collect();
        let differing = &documented ^ &defined;
        assert!(differing.is_empty(), "only the reference or only the table has {differing:?}");
    }

    #[test]
    fn queries_are_encoded_as_released_daemons_expect() {
        assert_eq!(PINS.endpoint.uri(), "/v1/pins");
        assert_eq!(LOG.of(&"mail".parse().unwrap()).endpoint.uri(), "/v1/log?service=mail");
        let gather = |identities, fetch_only| GATHER.query(&GatherOptions { identities, fetch_only });
        assert_eq!(gather(None, true).endpoint.uri(), "/v1/gather?fetch_only=true");
        let identified = gather(Some("0-1-2".to_owned()), false);
        assert_eq!(identified.endpoint.uri(), "/v1/gather?fetch_only=false&identities=0-1-2");
    }
}
