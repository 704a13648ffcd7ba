//! Repository rules that neither the compiler nor a linter checks.
//!
//! Every check is a pure function from texts to findings, and its own tests show that it can fail.
//! `tests/workspace.rs` runs them all over the repository. Run it with `cargo test -p sustain-tidy`.

mod arrows;
mod finding;
mod header;
mod layers;
mod length;
mod links;
mod logic;
mod skips;
mod source;
mod tokens;
mod unsafety;
mod walk;
mod words;

pub use arrows::check_arrows;
pub use finding::Finding;
pub use header::check_header;
pub use layers::check_layers;
pub use length::{LINE_CHARACTERS_MAX, check_length};
pub use links::check_links;
pub use logic::{check_logic, is_logic};
pub use skips::check_skips;
pub use source::Source;
pub use unsafety::check_unsafety;
pub use walk::{read_sources, root};
pub use words::check_words;
