//! The receiving end of the control path: authenticates a request and passes it on.

use std::sync::Arc;

use sustain_proto::Term;
use sustain_proto::wire::Reply;
use tokio::sync::oneshot;

use crate::exit;
use crate::failure::Failure;
use crate::service::access::Sessions;
use crate::service::control::{ControlClient, ControlServer, Note, Topic};
use crate::service::handle::ServiceHandle;
use crate::service::jobs::Context;

async fn operate(handle: &ServiceHandle, request: &[u8]) -> Vec<u8> {
    let response = match serde_json::from_slice(request) {
        Ok(request) => handle.operate(request).await,
        Err(error) => {
            Err(Failure::new(exit::FAILURE, format!("the primary does not understand the request: {error}")))
        }
    };
    // These types always encode.
    serde_json::to_vec(&response).unwrap_or_default()
}

fn serve_pins(cx: &Context, handle: ServiceHandle, request: Vec<u8>, answer: oneshot::Sender<Reply>) {
    let cluster = cx.cluster.clone();
    let store = cx.store.clone();
    cx.tasks.spawn(cx.cancel.clone().run_until_cancelled_owned(async move {
        let control = ControlClient { handle: &handle, cluster: &cluster, store: &store };
        let refusal = || Reply::Refused("this node has another key, or cannot read its pins".to_owned());
        let _ = answer.send(control.answer_pins(&request).await.map_or_else(refusal, Reply::Control));
    }));
}

#[derive(Default)]
pub(super) struct Control {
    server: ControlServer,
    sessions: Arc<Sessions>,
}

impl Control {
    /// Passes a raw part to its upload in the background.
    pub(super) fn supply(
        &self,
        cx: &Context,
        ticket: u64,
        offset: u64,
        bytes: Vec<u8>,
        answer: oneshot::Sender<Option<u64>>,
    ) {
        let sessions = self.sessions.clone();
        cx.tasks.spawn(cx.cancel.clone().run_until_cancelled_owned(async move {
            // The caller may have gone.
            let _ = answer.send(sessions.supply(ticket, offset, &bytes).await);
        }));
    }

    /// Authenticates a request to the primary of `term`, and answers it in the background.
    pub(super) fn serve(
        &mut self,
        cx: &Context,
        handle: ServiceHandle,
        term: Option<Term>,
        request: &[u8],
        answer: oneshot::Sender<Reply>,
    ) {
        if Note::is_for(cx.cluster.node_id(), request) {
            serve_pins(cx, handle, request.to_vec(), answer);
            return;
        }
        let key = cx.store.control_key(&cx.service);
        let accepted = match self.server.accept(cx.now_ms(), key, term, request) {
            Ok(accepted) => accepted,
            Err(rejection) => {
                // The caller may have gone.
                let _ = answer.send(Reply::Control(rejection.reply()));
                return;
            }
        };
        let sessions = self.sessions.clone();
        cx.tasks.spawn(cx.cancel.clone().run_until_cancelled_owned(async move {
            let reply = match accepted.topic {
                Topic::Access => sessions.serve(&handle, &accepted.payload).await,
                Topic::Lifecycle => operate(&handle, &accepted.payload).await,
            };
            let _ = answer.send(Reply::Control(accepted.exchange.reply(reply)));
        }));
    }
}
