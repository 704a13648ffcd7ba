//! Logic: encoding and parsing of guest agent messages.
//!
//! The protocol has one JSON object per line. Older agents do not echo ids, and responses to a previous host may
//! still arrive. `guest-sync-delimited` resynchronizes: its response starts with a byte that is invalid in JSON and
//! echoes a number that we chose.

use serde_json::{Value, json};

/// Invalid in UTF-8. It resets the agent's parser and marks the response to a sync.
pub(super) const DELIMITER: u8 = 0xff;

/// Maximum length kept of an error description.
const DESCRIPTION_CHARS_MAX: usize = 1_024;

/// A response from the agent.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum Answer {
    /// The command succeeded.
    Return { id: Option<u64>, value: Value },
    /// The command failed.
    Refusal { id: Option<u64>, class: String, description: String },
    /// A partial line, or anything else that is not a response.
    Noise,
}

/// Encodes a command.
pub(super) fn command(name: &str, arguments: &Value, id: u64) -> Vec<u8> {
    let mut line = json!({ "execute": name, "arguments": arguments, "id": id }).to_string().into_bytes();
    line.push(b'\n');
    line
}

/// Encodes a sync request.
pub(super) fn sync(number: u64) -> Vec<u8> {
    let mut line = vec![DELIMITER];
    line.extend(
        json!({ "execute": "guest-sync-delimited", "arguments": { "id": number } }).to_string().bytes(),
    );
    line.push(b'\n');
    line
}

/// Whether a line ends with the response to this sync. Anything before the delimiter is stale.
pub(super) fn is_synced(line: &[u8], number: u64) -> bool {
    let Some(start) = line.iter().rposition(|byte| *byte == DELIMITER) else { return false };
    matches!(parse(&line[start + 1..]), Answer::Return { value, .. } if value.as_u64() == Some(number))
}

/// Parses a response.
pub(super) fn parse(line: &[u8]) -> Answer {
    let start = line.iter().rposition(|byte| *byte == DELIMITER).map_or(0, |position| position + 1);
    let Ok(Value::Object(mut object)) = serde_json::from_slice(&line[start..]) else { return Answer::Noise };
    let id = object.get("id").and_then(Value::as_u64);
    if let Some(value) = object.remove("return") {
        return Answer::Return { id, value };
    }
    let Some(error) = object.get("error") else { return Answer::Noise };
    let text = |key: &str| {
        let text = error.get(key).and_then(Value::as_str).unwrap_or("no reason given");
        // The guest is untrusted: strip control characters and limit the length.
        text.chars().filter(|c| !c.is_control()).take(DESCRIPTION_CHARS_MAX).collect::<String>()
    };
    Answer::Refusal { id, class: text("class"), description: text("desc") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sync_response_is_distinguished_from_stale_data() {
        let number = 77;
        assert!(is_synced(b"\xff{\"return\": 77}", number));
        assert!(is_synced(b"{\"return\": {\"pid\"\xff{\"return\": 77}", number), "after a partial line");
        assert!(is_synced(b"\xff{\"return\": 76}\xff{\"return\": 77}", number));
        for stale in
            [b"{\"return\": 77}".as_slice(), b"\xff{\"return\": 76}", b"\xff{\"return\": {}}", b"\xff", b""]
        {
            assert!(!is_synced(stale, number), "{}", stale.escape_ascii());
        }
    }

    #[test]
    fn responses_are_parsed_and_malformed_ones_are_noise() {
        assert_eq!(parse(b"{\"return\": {}, \"id\": 3}"), Answer::Return { id: Some(3), value: json!({}) });
        let refusal = parse(b"{\"error\": {\"class\": \"CommandNotFound\", \"desc\": \"no\\u001b[31m\"}}");
        let expected =
            Answer::Refusal { id: None, class: "CommandNotFound".into(), description: "no[31m".into() };
        assert_eq!(refusal, expected);
        for noise in [b"".as_slice(), b"x", b"[]", b"{}", b"7", b"{\"return\"", b"\xff\xff", b"\xc3("] {
            assert_eq!(parse(noise), Answer::Noise, "{}", noise.escape_ascii());
        }
        let long = format!("{{\"error\": {{\"desc\": \"{}\"}}}}", "x".repeat(10_000));
        let Answer::Refusal { description, .. } = parse(long.as_bytes()) else { panic!("a refusal") };
        assert_eq!(description.len(), DESCRIPTION_CHARS_MAX);
    }
}
