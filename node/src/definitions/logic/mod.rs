//! Logic: the facts about services, how they merge, and what they mean.

pub(super) mod authority;
pub(super) mod fact;
pub(super) mod ledger;
pub(super) mod message;
pub(super) mod notes;
pub(super) mod revise;
pub(super) mod settings;
#[cfg(test)]
mod tests;
pub(super) mod view;
