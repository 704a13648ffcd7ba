//! Logic: the projects that a guest has, as the files of its current revision describe them.
//!
//! A revision with one project has that project's files at its top. One with several has them in `projects/NAME`, and
//! at its top the lists of all projects together. `former/NAME` says where the data of a removed project is.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use serde_json::Value;
use sustain_node::exit;
use sustain_node::operations::Failure;

use super::images::REPOSITORY;
use super::project::Project;
use super::record::Record;
use super::translate::{Object, unescaped};

/// Texts by their paths in a revision's directory.
pub(super) type Files = BTreeMap<String, String>;

/// Prints the name and the text of each file of the current revision, each before a zero byte. The last name is `.`,
/// whose text is the revision's name.
pub(super) const LIST: &str = r#"cd /data/current 2>/dev/null || exit 0
for file in * projects/*/* former/*/*; do
    [ ! -f "$file" ] || { printf '%s\0' "$file" && cat "$file" && printf '\0'; } || exit 1
done
printf '.\0%s\0' "$(basename "$(pwd -P)")""#;

/// The files of a project that follow neither from its record nor from its model, besides its secrets.
const OWN_FILES: [&str; 4] = ["mounts", "ports", "shares", super::originals::FILE];
pub(super) const SECRET_PREFIX: &str = "SUSTAIN_SECRET_";

/// One project of a guest.
#[derive(Clone)]
pub(crate) struct Resident {
    pub(crate) record: Record,
    /// The Compose file in the guest.
    pub(super) model: Object,
    pub(super) files: Files,
    /// The services that must keep running.
    pub(super) servers: Vec<String>,
}

/// The current revision of a guest.
#[derive(Default)]
pub(crate) struct Current {
    pub(super) name: Option<String>,
    /// The projects, in the order in which they start.
    pub(crate) projects: Vec<Resident>,
    /// The projects that were removed without their data.
    pub(crate) former: Vec<Resident>,
}

/// Whether a name from the guest is safe as that of a file.
pub(crate) fn is_plain_name(name: &str) -> bool {
    name.starts_with(|it: char| it.is_ascii_alphanumeric())
        && name.chars().all(|it| it.is_ascii_alphanumeric() || "_-".contains(it))
}

fn unreadable(why: impl std::fmt::Display) -> Failure {
    Failure::new(exit::FAILURE, format!("cannot read the application's description in the guest: {why}"))
}

impl Current {
    /// Reads the output of [`LIST`].
    pub(super) fn parse(listing: &str) -> Result<Self, Failure> {
        let words = Vec::from_iter(listing.split_terminator('\0'));
        let files: BTreeMap<&str, &str> =
            words.as_chunks().0.iter().map(|[name, text]| (*name, *text)).collect();
        if listing.is_empty() {
            return Ok(Self::default());
        }
        let name = files
            .get(".")
            .filter(|name| is_plain_name(name))
            .ok_or_else(|| unreadable("it is incomplete"))?;
        let mut projects = Vec::new();
        match files.get("order") {
            None => projects.push(Resident::parse(&files, "", "")?),
            Some(order) => {
                for project in order.lines() {
                    projects.push(Resident::parse(
                        &files,
                        &format!("projects/{project}/"),
                        &format!("{project}/"),
                    )?);
                }
            }
        }
        for project in &mut projects {
            project.record.is_unproven |= files.contains_key("unproven");
        }
        let mut former = Vec::new();
        for directory in files.keys().filter_map(|path| path.strip_suffix("record.json")) {
            if directory.starts_with("former/") {
                former.push(Resident::parse(&files, directory, directory)?);
            }
        }
        Ok(Self { name: Some((*name).to_owned()), projects, former })
    }

    /// The names of the projects, for messages.
    pub(crate) fn names(&self) -> String {
        Vec::from_iter(self.projects.iter().map(|project| project.record.name.as_str())).join(", ")
    }

    /// Returns the project with this name.
    pub(crate) fn project(&self, name: &str) -> Result<&Resident, Failure> {
        self.projects.iter().find(|project| project.record.name == name).ok_or_else(|| {
            Failure::new(exit::NOT_FOUND, format!("the application has no project {name}"))
                .with_hint(format!("its projects are {}", self.names()))
        })
    }

    /// Returns the removed project that has this name, here or under Docker.
    pub(crate) fn former(&self, name: &str) -> Option<&Resident> {
        let by_name = self.former.iter().find(|project| project.record.name == name);
        by_name.or_else(|| self.former.iter().find(|project| project.record.docker_name == name))
    }

    /// Returns all projects but the one with this name.
    pub(crate) fn beside(&self, name: &str) -> Vec<Resident> {
        self.projects.iter().filter(|project| project.record.name != name).cloned().collect()
    }
}

impl Resident {
    fn parse(all: &BTreeMap<&str, &str>, directory: &str, prefix: &str) -> Result<Self, Failure> {
        let text = |name: &str| all.get(format!("{directory}{name}").as_str()).copied().unwrap_or_default();
        let record: Record = serde_json::from_str(text("record.json")).map_err(unreadable)?;
        if !is_plain_name(&record.name) {
            return Err(unreadable("a project has an invalid name"));
        }
        let mut files = Files::new();
        for (path, text) in all {
            let Some(name) = path.strip_prefix(directory) else { continue };
            if OWN_FILES.contains(&name) || (name.starts_with(SECRET_PREFIX) && is_plain_name(name)) {
                files.insert(name.to_owned(), (*text).to_owned());
            }
        }
        let servers = all.get("servers").into_iter().flat_map(|servers| servers.lines());
        Ok(Self {
            record,
            model: serde_json::from_str(text("compose.json")).map_err(unreadable)?,
            files,
            servers: servers.filter_map(|line| line.strip_prefix(prefix)).map(str::to_owned).collect(),
        })
    }

    /// Describes a project before its images and uploads have their IDs.
    pub(crate) fn draft(project: &Project) -> Self {
        let own = project.translation.mounts.keys().filter(|place| !project.borrowed.contains_key(*place));
        let mounts = own.map(|place| format!("-\t.\t{}\n", place.display())).collect();
        Self {
            record: project.record.clone(),
            model: project.translation.model.clone(),
            files: Files::from([("mounts".to_owned(), mounts)]),
            servers: Vec::new(),
        }
    }

    /// Keeps only what says where its data is. The guest drops its images, its networks and the IDs of its uploads.
    pub(super) fn removed(&self) -> Self {
        let mounts = text_of(self.mounts().keys().map(|place| format!("-\t.\t{}", place.display())));
        let mut model = Object::new();
        for (key, name, is_borrowed) in self.resources("volumes") {
            model.entry("volumes").or_insert(serde_json::json!({}))[key] =
                serde_json::json!({ "name": name, "external": is_borrowed });
        }
        let record = Record {
            images: BTreeMap::new(),
            origins: BTreeMap::new(),
            ports: Vec::new(),
            ..self.record.clone()
        };
        Self { record, model, files: Files::from([("mounts".to_owned(), mounts)]), servers: Vec::new() }
    }

    fn lines(&self, file: &str) -> impl Iterator<Item = &str> {
        self.files.get(file).into_iter().flat_map(|text| text.lines())
    }

    /// The entries of a section of the model, such as `services`.
    pub(super) fn section(&self, name: &str) -> impl Iterator<Item = (&String, &Value)> {
        self.model.get(name).and_then(Value::as_object).into_iter().flatten()
    }

    /// The line for each mount that this project fills, by its path in the guest.
    pub(super) fn mounts(&self) -> BTreeMap<&Path, &str> {
        self.lines("mounts").filter_map(|line| Some((Path::new(line.rsplit_once('\t')?.1), line))).collect()
    }

    /// The ID of a service's image.
    pub(super) fn image_id(&self, service: &str) -> Option<&str> {
        let image = self.model.get("services")?.get(service)?.get("image")?.as_str()?;
        image.strip_prefix(REPOSITORY)?.strip_prefix(':')
    }

    /// The name that a service's image has in the file, with its version.
    pub(super) fn image_of(&self, service: &str) -> Option<String> {
        let id = self.image_id(service)?;
        let by_id = || self.record.images.iter().find(|(_, own)| *own == id).map(|(reference, _)| reference);
        let reference = self.record.services.get(service).or_else(by_id)?;
        Some(self.record.origins.get(reference).cloned().unwrap_or_default().describe(reference))
    }

    /// The names of the networks or volumes in the guest, by their keys, and whether each belongs to another project.
    pub(super) fn resources(&self, section: &str) -> impl Iterator<Item = (&String, String, bool)> {
        self.section(section).map(|(key, it)| (key, unescaped(&it["name"]), it["external"] == true))
    }

    /// The files of the project's directory.
    fn describe(&self) -> Files {
        let mut files = self.files.clone();
        let services = Vec::from_iter(self.section("services").map(|(name, _)| name));
        let images = BTreeSet::from_iter(services.iter().filter_map(|service| self.image_id(service)));
        let containers = services.iter().map(|it| format!("{it} {}", self.image_of(it).unwrap_or_default()));
        files.insert("containers".to_owned(), text_of(containers));
        files.insert("images".to_owned(), text_of(images));
        files.insert("networks".to_owned(), text_of(self.model.get("networks")));
        files.insert("compose.json".to_owned(), format!("{:#}\n", Value::Object(self.model.clone())));
        files.insert("record.json".to_owned(), text_of([serde_json::json!(self.record)]));
        files
    }
}

pub(super) fn text_of(lines: impl IntoIterator<Item = impl std::fmt::Display>) -> String {
    lines.into_iter().map(|line| format!("{line}\n")).collect()
}

/// Returns the files of a revision with these projects, of which the `changed` ones are started anew.
pub(super) fn describe(projects: &[Resident], changed: &[String]) -> Files {
    let mut files = match projects {
        [] => return Files::new(),
        [only] => only.describe(),
        several => describe_several(several),
    };
    let mut servers = Vec::new();
    for project in projects.iter().filter(|project| !changed.contains(&project.record.name)) {
        let prefix = if projects.len() > 1 { format!("{}/", project.record.name) } else { String::new() };
        servers.extend(project.servers.iter().map(|server| format!("{prefix}{server}")));
    }
    if changed.len() < projects.len() {
        files.insert("changed".to_owned(), text_of(changed));
        files.insert("other-servers".to_owned(), text_of(servers));
    }
    if projects.iter().all(|project| project.record.is_barrier_off) {
        files.insert("no-barrier".to_owned(), String::new());
    }
    files
}

/// Returns the files for the projects that were removed.
pub(super) fn describe_former(projects: &[Resident]) -> Files {
    let mut all = Files::new();
    for project in projects {
        let files = project.describe().into_iter();
        all.extend(files.map(|(file, text)| (format!("former/{}/{file}", project.record.name), text)));
    }
    all
}

fn describe_several(projects: &[Resident]) -> Files {
    let mut all = Files::new();
    let mut append = |file: &str, text: &str| all.entry(file.to_owned()).or_default().push_str(text);
    for project in projects {
        let name = &project.record.name;
        let files = project.describe();
        append("order", &text_of([name]));
        append("images", &files["images"]);
        append("containers", &text_of(files["containers"].lines().map(|line| format!("{name}/{line}"))));
        append("ports", &text_of(project.lines("ports").map(|line| format!("{name}/{line}"))));
        append("shares", &text_of(project.lines("shares").map(|line| qualified_share(name, line))));
        for (file, text) in &files {
            append(&format!("projects/{name}/{file}"), text);
        }
    }
    // An outer mount comes first.
    let mounts: BTreeMap<&Path, &str> = projects.iter().flat_map(Resident::mounts).collect();
    append("mounts", &text_of(mounts.values()));
    let record = Record::of_guest(projects.iter().map(|project| &project.record));
    append("record.json", &text_of([serde_json::json!(record)]));
    all
}

/// Adds the project to the volume and to the services in a line of `shares`. The volume's name becomes that of a file.
fn qualified_share(project: &str, line: &str) -> String {
    let qualify = |(position, word)| match position {
        0 => format!("{project}_{word}"),
        1 | 2 => str::to_owned(word),
        _ => format!("{project}/{word}"),
    };
    Vec::from_iter(line.split_whitespace().enumerate().map(qualify)).join(" ")
}

#[cfg(test)]
pub(super) mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;
    use serde_json::json;

    use super::*;

    /// A project with the service `web`, and with further keys in its model.
    pub(in crate::compose) fn resident(name: &str, mount: &str, mut model: Value) -> Resident {
        model["name"] = name.into();
        model["services"]["web"]["image"] = format!("{REPOSITORY}:{name}1").into();
        let record = json!({
            "name": name,
            "images": { "web:1": format!("{name}1") },
            "mounts": { mount: mount.trim_start_matches("/data/files/host") },
            "ports": [{ "address": "0.0.0.0", "port": name.len(), "is_udp": false }],
        });
        let files = [
            ("mounts", format!("{name}\t.\t{mount}\n")),
            ("ports", "web 80\n".to_owned()),
            ("shares", "films nas 2049 web\n".to_owned()),
            ("SUSTAIN_SECRET_0", format!("of\n{name}")),
        ];
        Resident {
            record: serde_json::from_value(record).unwrap(),
            model: model.as_object().unwrap().clone(),
            files: files.map(|(name, text)| (name.to_owned(), text)).into(),
            servers: vec!["web".to_owned()],
        }
    }

    fn listing(files: &Files) -> String {
        files.iter().map(|(name, text)| format!("{name}\0{text}\0")).collect::<String>() + ".\0abc\0"
    }

    #[test]
    fn a_project_is_the_same_alone_and_beside_another() {
        let proxy = resident("proxy", "/data/files/host/srv/a/b", json!({}));
        let wiki = resident("wiki", "/data/files/host/srv/a", json!({}));
        let mut both = describe(&[proxy.clone(), wiki], &["wiki".to_owned()]);
        assert_eq!(both["order"], "proxy\nwiki\n");
        assert_eq!(both["changed"], "wiki\n");
        assert_eq!(both["containers"], "proxy/web web:1\nwiki/web web:1\n");
        assert_eq!(both["shares"], "proxy_films nas 2049 proxy/web\nwiki_films nas 2049 wiki/web\n");
        assert!(both["mounts"].starts_with("wiki\t") && both["images"] == "proxy1\nwiki1\n");
        assert_eq!(serde_json::from_str::<Record>(&both["record.json"]).unwrap().ports.len(), 2);

        both.insert("servers".to_owned(), both["other-servers"].clone() + "wiki/cron\n");
        let current = Current::parse(&listing(&both)).unwrap();
        let alone = describe(&current.beside("wiki"), &[]);
        assert_eq!(alone, describe(&[proxy], &[]));
        assert_eq!([&alone["other-servers"], &alone["SUSTAIN_SECRET_0"]], ["web\n", "of\nproxy"]);
    }

    #[test]
    fn a_removed_project_remembers_its_data_but_no_image_and_no_upload() {
        let mut home =
            resident("home", "/data/files/project/db", json!({ "volumes": { "db": { "name": "home_db" } } }));
        home.record.docker_name = "gitea".to_owned();
        let mut files = describe(&[resident("wiki", "/m", json!({}))], &[]);
        files.extend(describe_former(&[home.removed()]));
        files.insert("unproven".to_owned(), String::new());
        let current = Current::parse(&listing(&files)).unwrap();
        assert!(current.projects[0].record.is_unproven && current.names() == "wiki");
        let former = current.former("gitea").unwrap();
        assert_eq!(Vec::from_iter(former.mounts().into_values()), ["-\t.\t/data/files/project/db"]);
        assert_eq!(former.resources("volumes").next().unwrap().1, "home_db");
        assert!(former.record.name == "home" && former.record.images.is_empty());
    }

    #[test]
    fn the_barrier_stays_while_any_project_wants_it() {
        let mut projects = ["a", "b"].map(|name| resident(name, "/m", json!({})));
        for at in 0..2 {
            assert!(!describe(&projects, &[]).contains_key("no-barrier"));
            projects[at].record.is_barrier_off = true;
        }
        assert!(describe(&projects, &[]).contains_key("no-barrier"));
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn no_listing_loses_its_end_unnoticed_or_names_a_file_elsewhere(
            name in r"(/|\.\.|a|\n){0,5}",
            cut in 1..400_usize,
        ) {
            let mut files = describe(&[resident("a", "/m", json!({}))], &[]);
            files.insert(format!("{SECRET_PREFIX}{name}"), String::new());
            let whole = listing(&files);
            let parsed = Current::parse(&whole).unwrap();
            prop_assert!(describe(&parsed.projects, &[]).keys().all(|name| !name.contains(['/', '\n'])));
            prop_assert!(Current::parse(&whole[..cut]).is_err());
        }
    }
}
