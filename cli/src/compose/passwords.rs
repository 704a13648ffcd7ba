//! Logic: takes passwords out of Compose's messages, which quote the lines that they concern.

const HIDDEN: &str = "[hidden]";

/// The texts after which the rest of a line is a password, or may be one.
const OPENINGS: [&str; 3] = ["password=", "pass=", "unterminated quoted value "];

/// Returns a message without passwords. `texts` are the contents of the project's files.
pub(super) fn conceal(message: &str, texts: &[String]) -> String {
    let lines: Vec<String> = message.lines().map(|line| conceal_line(line, texts)).collect();
    lines.join("\n")
}

fn conceal_line(line: &str, texts: &[String]) -> String {
    let name = line.split_once(" variable is not set").and_then(|(start, _)| start.rsplit(' ').next());
    if let Some(name) = name.map(|name| name.trim_matches(['"', '\\']))
        && texts.iter().flat_map(|text| text.lines()).any(|line| has_in_password(line, name))
    {
        return "a password has a `$`, which Compose takes for a variable; write it as `$$`".to_owned();
    }
    let lowercase = line.to_ascii_lowercase();
    let ends = OPENINGS.iter().filter_map(|opening| Some(lowercase.find(opening)? + opening.len()));
    match ends.min() {
        Some(end) => format!("{}{HIDDEN}", &line[..end]),
        None => line.to_owned(),
    }
}

/// Whether a line about a password has `$NAME` in the middle of a value.
fn has_in_password(line: &str, name: &str) -> bool {
    let Some((start, _)) = line.split_once(&format!("${name}")) else { return false };
    start.to_ascii_lowercase().contains("pass") && !start.ends_with(['=', ' ', '"'])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mistake_in_a_password_does_not_show_it() {
        let texts = ["o: username=me,password=ab$Sekr3t\nPASSWORD: $Other".to_owned()];
        for message in [
            r#"The "Sekr3t" variable is not set. Defaulting to a blank string."#,
            r#"level=warning msg="The \"Sekr3t\" variable is not set. Defaulting to a blank string.""#,
            "invalid interpolation format for volumes.a.\nusername=me,PASSWORD=Sekr3t${",
            r#"failed to read .env: line 2: unterminated quoted value "Sekr3t"#,
        ] {
            assert!(!conceal(message, &texts).contains("Sekr3t"), "{message}");
        }
        let harmless = r#"The "Other" variable is not set. Defaulting to a blank string."#;
        assert_eq!(conceal(harmless, &texts), harmless);
    }
}
