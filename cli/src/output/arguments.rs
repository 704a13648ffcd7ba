//! Parses the command line so that errors cannot echo control characters or a private key from it.

use std::ffi::OsString;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{ArgMatches, Command, FromArgMatches};
use sustain_node::exit;
use sustain_proto::human::{escaped, escaped_lines, quoted};

use super::Output;

/// Parses the process's arguments, or prints the help, version or error and returns the exit code.
pub(crate) fn parse_arguments<P: FromArgMatches>(grammar: Command) -> Result<(P, ArgMatches), u8> {
    let arguments: Vec<OsString> = std::env::args_os().collect();
    let matches = grammar.try_get_matches_from(&arguments);
    matches.and_then(|matches| Ok((P::from_arg_matches(&matches)?, matches))).map_err(|error| {
        let code = u8::try_from(error.exit_code()).unwrap_or(exit::USAGE);
        if error.use_stderr() && arguments.iter().any(is_private_key) {
            Output::new(false)
                .message("error: an argument is a private key\nhint: use the matching .pub file");
        } else if error.use_stderr() && arguments.iter().any(needs_escaping) {
            Output::new(false).message(describe(error, &arguments).trim_end());
        } else {
            // A closed pipe cannot be reported.
            let _ = error.print();
        }
        code
    })
}

/// Such a key starts with dashes, so it would be echoed as an unknown option.
fn is_private_key(argument: &OsString) -> bool {
    argument.to_string_lossy().contains("PRIVATE KEY--")
}

fn needs_escaping(argument: &OsString) -> bool {
    argument.to_str().is_none_or(|text| escaped(text) != text)
}

/// Renders an error without colours, which could not be told from the escape sequences of an argument.
fn describe(mut error: clap::Error, arguments: &[OsString]) -> String {
    if error.kind() == ErrorKind::InvalidUtf8 {
        let invalid: Vec<_> = arguments.iter().filter(|word| word.to_str().is_none()).map(quoted).collect();
        return format!(
            "error: an argument that must be UTF-8 text has other bytes: {}",
            invalid.join(" or ")
        );
    }
    // Rendering would drop the sequences, and the value would look valid.
    for kind in [ContextKind::InvalidValue, ContextKind::InvalidArg, ContextKind::InvalidSubcommand] {
        if let Some(ContextValue::String(text)) = error.get(kind) {
            let text = escaped(text).into_owned();
            error.insert(kind, ContextValue::String(text));
        }
    }
    escaped_lines(&error.to_string()).into_owned()
}
