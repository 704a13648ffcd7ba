//! A primary gives its service to another node. `ARCHITECTURE.md` traces a move through these modules.

pub(crate) mod departure;
mod rounds;
pub(crate) mod target;

pub use rounds::{HandOver, HandOverStep};
