//! The routes for the cluster's recipients and its heartbeat.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;

use super::dispatch::Handlers;
use super::move_service::find;
use super::routes;
use super::state::AdminState;
use crate::api::notify::apprise::{self, Message};
use crate::api::notify::heartbeat;
use crate::definitions::{Heartbeat, Member, MemberState, Recipient, Recipients, SecretUrl};
use crate::exit;
use crate::failure::Failure;

/// These limits keep the encrypted record within the size of a fact.
const RECIPIENTS_MAX: usize = 8;
const URL_BYTES_MAX: usize = 2_048;

/// A change of the cluster's notifications.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum NotifyChange {
    /// Adds an Apprise URL, once a test message has reached it.
    Add(SecretUrl),
    /// Removes the recipient of this name.
    Remove(String),
    /// Gives the URLs to a node without the cluster's secret.
    Share(String),
    /// Sets the heartbeat, once it has been fetched.
    Heartbeat(SecretUrl),
    /// Takes over the heartbeat that a recovery has brought back.
    ResumeHeartbeat,
    /// Ends the heartbeat.
    NoHeartbeat,
}

/// The cluster's notifications, as one node knows them. They contain no URL.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Notifications {
    /// The recipients.
    pub recipients: Vec<RecipientState>,
    /// The nodes that have the recipients' URLs, or get them.
    pub senders: Vec<String>,
    /// The state of the heartbeat; none on a node without the cluster's secret.
    pub heartbeat: Option<HeartbeatState>,
    /// The members that have not received a change yet.
    pub lacking: Vec<String>,
}

/// One recipient.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct RecipientState {
    /// Its name.
    pub name: String,
    /// Why this node's last delivery or test has failed, if it has.
    pub failure: Option<String>,
}

/// Whether a cluster fetches a heartbeat.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum HeartbeatState {
    /// It has none.
    Off,
    /// It does while nothing needs attention.
    On,
    /// The heartbeat came with a recovery.
    Paused,
}

pub(super) fn register(handlers: &mut Handlers) {
    handlers.get(routes::NOTIFICATIONS, list);
    handlers.post(routes::CHANGE_NOTIFICATIONS, change);
    handlers.post(routes::TEST_NOTIFICATIONS, test);
}

/// The names of the members that lack a change.
pub(super) fn lacking(members: Vec<Member>) -> Vec<String> {
    members.into_iter().filter(|it| it.state != MemberState::Current).map(|it| it.name).collect()
}

fn report(state: &AdminState) -> Notifications {
    let definitions = &state.definitions;
    let failures = state.monitor.deliveries.failures();
    let mut recipients = Vec::new();
    for Recipient { name, .. } in definitions.recipients().all {
        let failure = failures.iter().find(|(failed, ..)| *failed == name).map(|(.., why)| why.clone());
        recipients.push(RecipientState { name, failure });
    }
    let mut senders = Vec::new();
    if definitions.can_author() || !recipients.is_empty() {
        senders.push(state.config.name.clone());
    }
    for status in state.cluster.peers() {
        let has_secret = status.granted_ports.is_none() && !definitions.lacks_secret(status.peer.id);
        if has_secret || definitions.may_notify(status.peer.id) {
            senders.push(status.peer.name);
        }
    }
    senders.sort();
    let heartbeat = match definitions.heartbeat() {
        Some(known) if heartbeat::is_paused(state, &known) => Some(HeartbeatState::Paused),
        Some(_) => Some(HeartbeatState::On),
        None => definitions.can_author().then_some(HeartbeatState::Off),
    };
    Notifications { recipients, senders, heartbeat, lacking: Vec::new() }
}

async fn list(state: Arc<AdminState>) -> Result<Notifications, Failure> {
    Ok(report(&state))
}

async fn test(state: Arc<AdminState>, (): ()) -> Result<Notifications, Failure> {
    let mut sending = JoinSet::new();
    for Recipient { name, url } in state.definitions.recipients().all {
        let message = Message::test(&state);
        sending.spawn(async move {
            let failure = apprise::send(&url, &message).await.err().map(|error| error.for_operator());
            RecipientState { name, failure }
        });
    }
    let mut recipients = sending.join_all().await;
    if recipients.is_empty() {
        return Err(Failure::new(exit::NOT_FOUND, "this node has no recipient")
            .with_hint("run `snapctl notify ls` on a node that can run services"));
    }
    recipients.sort_by(|one, other| one.name.cmp(&other.name));
    Ok(Notifications { recipients, ..report(&state) })
}

async fn change(state: Arc<AdminState>, change: NotifyChange) -> Result<Notifications, Failure> {
    let definitions = &state.definitions;
    definitions.prepare_setting().await?;
    let members = match change {
        NotifyChange::Add(url) => add(&state, url).await?,
        NotifyChange::Remove(name) => definitions.edit_recipients(move |known| without(known, &name)).await?,
        NotifyChange::Share(node) => {
            let (node, _) = find(&state, &node)?;
            let share = move |mut known: Recipients| {
                known.shared_with.insert(node);
                Ok::<_, Failure>(known)
            };
            definitions.edit_recipients(share).await?
        }
        NotifyChange::Heartbeat(url) => set_heartbeat(&state, url).await?,
        NotifyChange::ResumeHeartbeat => {
            let none = || Failure::new(exit::NOT_FOUND, "the cluster has no heartbeat");
            set_heartbeat(&state, definitions.heartbeat().ok_or_else(none)?.url).await?
        }
        NotifyChange::NoHeartbeat => definitions.set_heartbeat(None).await?,
    };
    Ok(Notifications { lacking: lacking(members), ..report(&state) })
}

/// Checks the form of a URL, and returns its scheme. The error quotes nothing.
fn scheme_of(SecretUrl(url): &SecretUrl) -> Result<&str, Failure> {
    let scheme = url.split_once("://").map_or("", |(scheme, _)| scheme);
    let why = if url.len() > URL_BYTES_MAX {
        format!("it is longer than {URL_BYTES_MAX} bytes")
    } else if url.contains(|character: char| character.is_whitespace() || character.is_control()) {
        "it contains white space; write a space as %20".to_owned()
    } else if !(1..=16).contains(&scheme.len()) || !scheme.bytes().all(|byte| byte.is_ascii_alphanumeric()) {
        "it does not begin with a scheme, such as mailtos:// or https://".to_owned()
    } else {
        return Ok(scheme);
    };
    Err(Failure::new(exit::USAGE, format!("the URL is invalid: {why}")))
}

async fn add(state: &AdminState, url: SecretUrl) -> Result<Vec<Member>, Failure> {
    let name = format!("{}-{:04x}", scheme_of(&url)?, rand::random::<u16>());
    if let Err(error) = apprise::send(&url, &Message::test(state)).await {
        return Err(Failure::new(
            exit::FAILURE,
            format!("cannot send a test message: {}", error.for_operator()),
        )
        .with_hint("nothing was changed; https://github.com/caronc/apprise/wiki has the forms of the URLs"));
    }
    let add = move |known: Recipients| {
        let all = known.union(Recipients { all: vec![Recipient { name, url }], ..Recipients::default() });
        if all.all.len() > RECIPIENTS_MAX {
            return Err(Failure::new(
                exit::USAGE,
                format!("a cluster has at most {RECIPIENTS_MAX} recipients"),
            ));
        }
        Ok(all)
    };
    state.definitions.edit_recipients(add).await
}

fn without(mut known: Recipients, name: &str) -> Result<Recipients, Failure> {
    let Some(position) = known.all.iter().position(|recipient| recipient.name == name) else {
        // The operator may have given the URL.
        return Err(Failure::new(exit::NOT_FOUND, "no recipient has that name")
            .with_hint("`snapctl notify ls` lists the names"));
    };
    known.all.remove(position);
    Ok(known)
}

async fn set_heartbeat(state: &AdminState, url: SecretUrl) -> Result<Vec<Member>, Failure> {
    if !["http", "https"].contains(&scheme_of(&url)?) {
        return Err(Failure::new(exit::USAGE, "a heartbeat's URL must begin with https:// or http://"));
    }
    if let Err(why) = heartbeat::fetch(&url).await {
        return Err(Failure::new(exit::FAILURE, format!("cannot fetch the heartbeat: {why}"))
            .with_hint("nothing was changed"));
    }
    Ok(state.definitions.set_heartbeat(Some(Heartbeat { url, set_on: state.cluster.node_id() })).await?)
}
