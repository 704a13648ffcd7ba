//! Logic: the *extension* of a TOML document, which is a second document in the comments at its top. It carries keys
//! past the nodes of an earlier release, which refuse unknown keys but skip comments.

const PREFIX: &str = "#+ ";

/// Turns a document into the comments that precede another one.
pub(crate) fn wrap(document: &str) -> String {
    document.split_inclusive('\n').flat_map(|line| [PREFIX, line]).collect()
}

/// Returns the extension of a document. It is empty if there is none.
pub(crate) fn unwrap(document: &str) -> String {
    document.split_inclusive('\n').map_while(|line| line.strip_prefix(PREFIX)).collect()
}
