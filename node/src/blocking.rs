//! Runs blocking work outside the runtime's threads.

use std::any::Any;

use crate::exit;
use crate::failure::Failure;

type Erased = Box<dyn Any + Send>;

/// Runs `work` on the blocking thread pool.
pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Failure> + Send + 'static,
) -> Result<T, Failure> {
    match run_erased(Box::new(move || Box::new(work()))).await?.downcast() {
        Ok(outcome) => *outcome,
        Err(_) => Err(Failure::new(exit::FAILURE, "a task returned a result of the wrong type")),
    }
}

/// Tokio compiles a task anew for each type of closure, so all callers share this type.
async fn run_erased(work: Box<dyn FnOnce() -> Erased + Send>) -> Result<Erased, Failure> {
    tokio::task::spawn_blocking(work).await.map_err(|error| Failure::new(exit::FAILURE, error.to_string()))
}
