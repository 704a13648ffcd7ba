//! The files from which a project was read. The guest keeps them, so that any node can check the project out.

use std::collections::BTreeMap;
use std::path::{Component, Path, PathBuf};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use saphyr_parser::{Event, Parser};
use serde::{Deserialize, Serialize};
use sustain_node::exit;
use sustain_node::operations::Failure;

use super::sources::Sources;
use super::translate::cleaned;
use crate::text;

/// The name of [`Originals`] in a project's directory in the guest.
pub(crate) const FILE: &str = "originals.json";

/// The most that is kept of one project.
const BYTES_MAX: u64 = 1 << 20;

/// The directory of a checkout that gets the files from outside the project's directory.
const OUTSIDE: &str = "outside";

/// The keys under which a Compose file names files of variables or labels, and further Compose files.
const LIST_KEYS: [&str; 2] = ["env_file", "label_file"];
const FILE_KEYS: [&str; 2] = ["include", "extends"];

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Originals {
    /// The contents in Base64, by the paths in a checkout.
    files: BTreeMap<PathBuf, String>,
    /// The files that Compose must be given, unless it finds them itself.
    pub(crate) compose_files: Vec<PathBuf>,
    pub(crate) env_files: Vec<PathBuf>,
    pub(crate) profiles: Vec<String>,
    /// What a checkout lacks, or has in another place.
    pub(crate) gaps: Vec<String>,
}

/// Logic: lists the texts under the keys that name files, each with whether that may be a Compose file.
fn mentioned_files(text: &str) -> Vec<(String, bool)> {
    let mut found = Vec::new();
    let mut anchors = BTreeMap::new();
    let mut depth = 0_usize;
    // The depth of such a key whose value is being read, and whether it names Compose files.
    let mut within: Option<(usize, bool)> = None;
    for (event, _) in Parser::new_from_str(text).map_while(Result::ok) {
        let mut value = None;
        match event {
            Event::MappingStart(..) | Event::SequenceStart(..) => {
                depth += 1;
                continue;
            }
            Event::MappingEnd | Event::SequenceEnd => depth = depth.saturating_sub(1),
            Event::Scalar(word, _, anchor, _) => {
                let is_file_key = FILE_KEYS.contains(&&*word);
                if within.is_none() && (is_file_key || LIST_KEYS.contains(&&*word)) {
                    within = Some((depth, is_file_key));
                    continue;
                }
                value = Some(word.into_owned());
                anchors.insert(anchor, value.clone());
            }
            Event::Alias(anchor) => value = anchors.get(&anchor).cloned().flatten(),
            _ => {}
        }
        found.extend(value.zip(within).map(|(value, (_, is_compose))| (value, is_compose)));
        within = within.filter(|(key_depth, _)| depth > *key_depth);
    }
    found
}

/// Logic: removes the lines that set these variables, with all lines of a quoted value.
fn without_variables(text: &[u8], names: &[&str]) -> Vec<u8> {
    let mut kept = Vec::new();
    let mut open_quote = None;
    for line in text.split_inclusive(|byte| *byte == b'\n') {
        let words = String::from_utf8_lossy(line);
        if let Some(quote) = open_quote {
            if words.contains(quote) {
                open_quote = None;
            }
            continue;
        }
        let (name, value) = words.split_once(['=', ':']).unwrap_or_default();
        if names.contains(&name.trim_start_matches('\u{feff}').trim().trim_start_matches("export ").trim()) {
            let quote = value.trim_start().chars().next().filter(|first| matches!(first, '"' | '\''));
            open_quote = quote.filter(|quote| value.matches(*quote).count() == 1);
        } else {
            kept.extend(line);
        }
    }
    kept
}

impl Originals {
    /// Describes a project that has only this Compose file.
    pub(super) fn of_text(text: &str) -> Self {
        Self { files: BTreeMap::from([("compose.yaml".into(), STANDARD.encode(text))]), ..Self::default() }
    }

    /// Reads the Compose files, and the files that they name. `built` are the services whose images are built.
    /// The variables of their `secrets` are left out.
    pub(super) fn collect(sources: &Sources<'_>, built: &[&str], secrets: &[&str]) -> Self {
        let directory = &sources.directory;
        let place = |path: &PathBuf| match path.strip_prefix(directory) {
            Ok(inner) => inner.to_owned(),
            Err(_) => Path::new(OUTSIDE).join(path.strip_prefix("/").unwrap_or(path)),
        };
        let mut originals = Self { profiles: sources.profiles.clone(), ..Self::default() };
        originals.env_files = sources.env_files.iter().map(place).collect();
        if !sources.has_default_files() || sources.files.iter().any(|file| !file.starts_with(directory)) {
            originals.compose_files = sources.files.iter().map(place).collect();
        }
        let given = Vec::from_iter(sources.files.iter().chain(&sources.env_files));
        let mut pending =
            Vec::from_iter(given.iter().map(|path| ((*path).clone(), sources.files.contains(path))));
        pending.extend(sources.env_files.is_empty().then(|| (directory.join(".env"), false)));
        let mut left_bytes = BYTES_MAX;
        while let Some((path, is_compose)) = pending.pop() {
            let Some(bytes) = path.metadata().ok().filter(|it| it.is_file()).map(|it| it.len()) else {
                continue;
            };
            if originals.files.contains_key(&place(&path)) {
                continue;
            }
            let Some(contents) = (bytes <= left_bytes).then(|| std::fs::read(&path).ok()).flatten() else {
                let limit = text::bytes(BYTES_MAX);
                originals
                    .gaps
                    .push(format!("{} is unreadable, or exceeds the limit of {limit}", path.display()));
                continue;
            };
            left_bytes -= bytes;
            if !path.starts_with(directory) && !given.contains(&&path) {
                originals
                    .gaps
                    .push(format!("the project reads {}, whose copy is in {OUTSIDE}/", path.display()));
            }
            if is_compose {
                let own_directory = path.parent().unwrap_or(directory);
                pending.extend((!given.contains(&&path)).then(|| (own_directory.join(".env"), false)));
                for (name, is_compose) in
                    mentioned_files(String::from_utf8_lossy(&contents).trim_start_matches('\u{feff}'))
                {
                    if name.contains('$') {
                        originals
                            .gaps
                            .push(format!("the file {name} is left out, because a variable names it"));
                    }
                    let base = if given.contains(&&path) { directory } else { own_directory };
                    pending.push((cleaned(&base.join(name)), is_compose));
                }
            }
            let contents = if is_compose { contents } else { without_variables(&contents, secrets) };
            originals.files.insert(place(&path), STANDARD.encode(contents));
        }
        if !built.is_empty() {
            originals.gaps.push(format!(
                "the files and the secrets with which {} is built are left out",
                built.join(", ")
            ));
        }
        originals
    }

    /// Returns each file with its path in a checkout. The guest is not trusted to name only paths inside that.
    pub(crate) fn files(&self) -> Result<Vec<(&Path, Vec<u8>)>, Failure> {
        let mut files = Vec::new();
        for (path, contents) in &self.files {
            match STANDARD.decode(contents) {
                Ok(contents) if is_inside(path) => files.push((path.as_path(), contents)),
                _ => return Err(Failure::new(exit::CORRUPT, "the guest's copy of the project is damaged")),
            }
        }
        Ok(files)
    }

    /// Lists the files that this version adds, changes or drops.
    pub(super) fn differences<'a>(&'a self, earlier: &'a Self) -> Vec<&'a Path> {
        let mut paths = Vec::from_iter(self.files.keys().chain(earlier.files.keys()).map(PathBuf::as_path));
        paths.retain(|path| self.files.get(*path) != earlier.files.get(*path));
        paths.sort();
        paths.dedup();
        paths
    }
}

/// Whether a path leads below the directory to which it is relative.
pub(crate) fn is_inside(path: &Path) -> bool {
    path.file_name().is_some() && path.components().all(|part| matches!(part, Component::Normal(_)))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    #[test]
    fn each_way_to_name_a_file_is_found_and_no_other_text() {
        let text = "x-file: &file z.env\r
include: [a.yaml, { path: b.yaml }]\r
services:\r
  a: { env_file: c.env, image: no, extends: { file: d.yaml }, build: { secrets: [no] } }\r
  b:\r
    env_file: [*file, { path: e.env }]\r
    volumes: [no]";
        let found = mentioned_files(text);
        let files = Vec::from_iter(
            found.iter().filter(|(name, _)| name.contains('.')).map(|(it, is)| (&it[..1], *is)),
        );
        assert_eq!(files, [("a", true), ("b", true), ("c", false), ("d", true), ("z", false), ("e", false)]);
        assert!(found.iter().all(|(name, _)| name != "no"), "{found:?}");
    }

    #[test]
    fn the_secrets_of_a_build_are_left_out() {
        let text = "\u{feff}KEY=1\r\nKEYS=2\r\nexport KEY = 'a\nb'\n KEY: \"c\"\nTZ=UTC";
        assert_eq!(without_variables(text.as_bytes(), &["KEY"]), b"KEYS=2\r\nTZ=UTC");
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn no_file_of_a_guest_leads_out_of_the_checkout(
            path in r"(/|\.\.|\.|a){0,6}",
            text in r"(env_file|: |\[|\]|\{|&a |\*a|\n| |a){0,12}",
        ) {
            prop_assert!(mentioned_files(&text).len() <= text.len() + 1);
            let originals = Originals { files: BTreeMap::from([(path.into(), String::new())]), ..Originals::default() };
            for (path, _) in originals.files().unwrap_or_default() {
                prop_assert!(cleaned(&Path::new("/d").join(path)).parent().is_some_and(|it| it.starts_with("/d")));
            }
        }
    }
}
