//! Escapes the fields of log records, so that each record is one line of plain text.

use std::fmt;

use sustain_proto::human::escaped;
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::fmt::FormatFields;
use tracing_subscriber::fmt::format::{DefaultFields, Writer};

/// Formats the message and fields of events and spans as usual, but escaped.
pub(crate) struct EscapedFields;

impl<'writer> FormatFields<'writer> for EscapedFields {
    fn format_fields<R: RecordFields>(&self, mut writer: Writer<'writer>, fields: R) -> fmt::Result {
        let mut text = String::new();
        DefaultFields::new().format_fields(Writer::new(&mut text), fields)?;
        writer.write_str(&escaped(&text))
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Seek};
    use std::sync::Arc;

    use super::*;

    #[test]
    fn a_record_is_one_line_without_controls() {
        let file = Arc::new(tempfile::tempfile().unwrap());
        let log = tracing_subscriber::fmt().with_ansi(false).fmt_fields(EscapedFields);
        tracing::subscriber::with_default(log.with_writer(Arc::clone(&file)).finish(), || {
            let name = "a\x1b[2J\n\u{202e}b";
            tracing::info_span!("span", %name).in_scope(|| tracing::info!(%name, "said {name}"));
        });
        let mut text = String::new();
        (&*file).rewind().and_then(|()| (&*file).read_to_string(&mut text)).unwrap();
        assert_eq!(text.matches(r"[2J\n\u{202e}b").count(), 3, "{text}");
        assert_eq!(escaped(text.trim_end()), text.trim_end());
    }
}
