//! What happens to a guest that is dead, and to one that is only sick.

mod dead_guest;
mod sick_guest;
