//! The primary's side of `snapctl console` and `snapctl exec`.

use super::handle::ServiceHandle;

/// The sessions of one service.
#[derive(Default)]
pub(crate) struct Sessions;

impl Sessions {
    /// Answers an authenticated request.
    pub(crate) async fn serve(&self, _handle: &ServiceHandle, _request: &[u8]) -> Vec<u8> {
        Vec::new()
    }
}
