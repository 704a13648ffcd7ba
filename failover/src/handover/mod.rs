//! A primary gives its service to another node. `ARCHITECTURE.md` traces a move through these modules.

pub mod departure;
mod rounds;
pub mod target;

pub use rounds::{HandOver, HandOverStep};
