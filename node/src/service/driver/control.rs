//! The primary's end of the control path: authenticates a request and passes it on.

use sustain_proto::wire::Reply;
use tokio::sync::oneshot;

use super::Driver;
use crate::exit;
use crate::failure::Failure;
use crate::service::control::Topic;
use crate::service::handle::ServiceHandle;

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

impl Driver {
    pub(super) fn control(&mut self, request: &[u8], answer: oneshot::Sender<Reply>) {
        let (key, term) = (self.cx.store.control_key(&self.cx.service), self.machine.state().leading_term());
        let accepted = match self.control.accept(self.cx.now_ms(), key, term, request) {
            Ok(accepted) => accepted,
            // The caller may have gone.
            Err(rejection) => return drop(answer.send(Reply::Control(rejection.reply()))),
        };
        let (sessions, handle) = (self.sessions.clone(), self.handle.clone());
        self.cx.tasks.spawn(self.cx.cancel.clone().run_until_cancelled_owned(async move {
            let reply = match accepted.topic {
                Topic::Access => sessions.serve(&handle, &accepted.payload).await,
                Topic::Lifecycle => operate(&handle, &accepted.payload).await,
            };
            let _ = answer.send(Reply::Control(accepted.exchange.reply(reply)));
        }));
    }
}
