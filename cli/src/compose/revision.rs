//! One version of an application: the small files that describe it to the guest, and the large parts that they name.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use serde_json::{Value, json};
use sustain_node::exit;
use sustain_node::operations::Failure;

use super::appliance::{Appliance, SYSTEM_OFFSET};
use super::files::Packed;
use super::images::Image;
use super::originals;
use super::project::Project;
use super::resident::{self, Current, Files, Resident, text_of};
use super::room::Room;
use super::supply::Images;
use super::translate::{Needs, entries, unescaped};
use super::volumes::Import;
use crate::host::{Host, cannot};
use crate::output::to_value;
use crate::upload::Size;
use crate::upload::stream::Stream;
use crate::upload::tree::Tree;
use crate::upload::{Format, Parcel};

/// The label whose change makes Compose recreate a container when only its files have changed.
pub(super) const INPUTS_LABEL: &str = "sustain.inputs";

pub(crate) struct Revision {
    pub(crate) id: u64,
    /// The files of the revision's directory in the guest that belong to no project.
    description: Files,
    /// All projects of the guest. There are none in a revision that only replaces the appliance.
    projects: Vec<Resident>,
    former: Vec<Resident>,
    /// The names of the projects that are started anew.
    changed: Vec<String>,
    images: Vec<Image>,
    /// The mounts with the IDs of their uploads, by their paths in the guest.
    pub(super) mounts: BTreeMap<PathBuf, (String, Packed)>,
    /// The data of volumes, by the IDs of their uploads.
    pub(super) imports: BTreeMap<String, Import>,
    system_disk: Option<PathBuf>,
}

/// Something to upload.
pub(crate) struct Part {
    pub(crate) label: String,
    pub(crate) content: Content,
}

pub(crate) enum Content {
    /// The bytes of a file from an offset on.
    File {
        path: PathBuf,
        offset: u64,
    },
    Stream(Stream),
    /// A tree that is packed anew when its turn has come.
    Parcel(Box<Parcel>),
}

impl Part {
    fn file(label: &str, path: PathBuf, offset: u64) -> Self {
        Self { label: label.to_owned(), content: Content::File { path, offset } }
    }
}

impl Revision {
    /// Creates a revision that changes nothing.
    pub(crate) fn new() -> Self {
        Self {
            id: rand::random(),
            description: BTreeMap::new(),
            projects: Vec::new(),
            former: Vec::new(),
            changed: Vec::new(),
            images: Vec::new(),
            mounts: BTreeMap::new(),
            imports: BTreeMap::new(),
            system_disk: None,
        }
    }

    pub(super) fn name(&self) -> String {
        format!("{:016x}", self.id)
    }

    pub(crate) fn set_system(&mut self, appliance: &Appliance) {
        self.describe("system", [appliance.version.clone()]);
        self.system_disk = Some(appliance.disk.clone());
    }

    /// Creates a revision with the projects of the current one. The guest refuses it once that has been replaced.
    pub(crate) fn after(current: &Current) -> Self {
        let mut revision =
            Self { projects: current.projects.clone(), former: current.former.clone(), ..Self::new() };
        revision.describe("parent", &current.name);
        revision
    }

    /// Adds a project, or replaces the one of the same name. The guest may lack these images.
    pub(crate) fn put(&mut self, mut project: Resident, images: impl IntoIterator<Item = Image>) {
        project.record.is_unproven = false;
        self.former.retain(|former| former.record.name != project.record.name);
        self.images.extend(images);
        self.changed.push(project.record.name.clone());
        match self.projects.iter_mut().find(|other| other.record.name == project.record.name) {
            Some(earlier) => *earlier = project,
            None => self.projects.push(project),
        }
    }

    /// Removes a project, with the parts that these lines name.
    pub(crate) fn remove(&mut self, project: &Resident, removals: &[String], is_purged: bool) {
        let name = project.record.name.as_str();
        self.former.retain(|former| former.record.name != name);
        if !is_purged {
            self.former.push(project.removed());
        }
        self.projects.retain(|project| project.record.name != name);
        self.describe("removals", removals);
    }

    /// Names a project's mounts, and adds it with its images.
    pub(crate) fn set_project(
        &mut self,
        host: &Host,
        project: &Project,
        images: Images,
    ) -> Result<(), Failure> {
        let translation = &project.translation;
        let mut mounts = BTreeMap::new();
        for place in translation.mounts.keys().filter(|place| !project.borrowed.contains_key(*place)) {
            let line = if let Some(mut packed) = project.packed.get(place).cloned() {
                let id = packed.identify(host, place)?;
                let line = format!("{id}\t{}\t{}", packed.name, place.display());
                self.mounts.insert(place.clone(), (id, packed));
                line
            } else {
                let absent = format!("-\t.\t{}", place.display());
                project.earlier_mounts.get(place).cloned().unwrap_or(absent)
            };
            mounts.insert(place, line);
        }
        if !project.imports.is_empty() {
            self.set_imports(host, project, &images);
        }
        let mut record = project.record.clone();
        let verified = images.values().filter(|image| !image.is_unverified);
        record.images = verified.map(|image| (image.reference.clone(), image.id.clone())).collect();
        record.origins =
            images.values().map(|image| (image.reference.clone(), image.origin.clone())).collect();
        let mut model = translation.model.clone();
        let mut ports = Vec::new();
        for (name, service) in entries(&mut model, "services") {
            let Some(needs) = translation.services.get(name) else { continue };
            service.insert("image".to_owned(), images.get(&needs.image).map(Image::name_in_guest).into());
            if let Value::Object(labels) = service.entry("labels").or_insert(json!({})) {
                labels.insert(INPUTS_LABEL.to_owned(), hash_of_inputs(needs, &mounts).into());
            }
            ports.extend(needs.tcp_ports.iter().map(|port| format!("{name} {port}")));
        }
        let shares = translation.shares.iter().map(|(key, share)| {
            let users = Vec::from_iter(share.users.iter().map(String::as_str)).join(" ");
            format!("{key} {} {} {users}", share.server, share.port)
        });
        let mut files = translation.secrets.clone();
        files.insert("mounts".to_owned(), text_of(mounts.values()));
        files.insert("ports".to_owned(), text_of(ports));
        files.insert("shares".to_owned(), text_of(shares));
        files.insert(originals::FILE.to_owned(), to_value(&project.originals)?.to_string());
        self.put(Resident { record, model, files, servers: Vec::new() }, images.into_values());
        let replaced = project.packed.iter().filter(|(_, packed)| !packed.is_unchanged);
        self.recreate_borrowers(&Vec::from_iter(replaced.map(|(place, _)| place.as_path())));
        Ok(())
    }

    /// Recreates the containers of other projects that mount something at a place whose files are replaced. They would
    /// otherwise keep a file that no longer has a name.
    fn recreate_borrowers(&mut self, places: &[&Path]) {
        for project in &mut self.projects {
            let name = &project.record.name;
            let own = project.mounts();
            let is_borrowed = |path: &&PathBuf| {
                places.iter().any(|place| path.starts_with(place)) && !own.contains_key(path.as_path())
            };
            let borrowed = Vec::from_iter(project.record.mounts.keys().filter(is_borrowed));
            if borrowed.is_empty() || self.changed.contains(name) {
                continue;
            }
            for (_, service) in entries(&mut project.model, "services") {
                let mut volumes = service.get("volumes").and_then(Value::as_array).into_iter().flatten();
                let is_user = volumes.any(|it| borrowed.contains(&&PathBuf::from(unescaped(&it["source"]))));
                let has_secrets = service.contains_key("secrets") || service.contains_key("configs");
                if (is_user || has_secrets)
                    && let Some(Value::Object(labels)) = service.get_mut("labels")
                {
                    labels.insert(INPUTS_LABEL.to_owned(), format!("{:016x}", self.id).into());
                }
            }
            self.changed.push(name.clone());
        }
    }

    /// Lists the volumes that start with data, and warns of those that only an image asks for.
    fn set_imports(&mut self, host: &Host, project: &Project, images: &Images) {
        for (key, name) in &project.translation.volumes {
            let Some(import) = project.imports.get(key) else { continue };
            let id = super::short_id(blake3::hash(format!("{} {name}", self.id).as_bytes()));
            self.describe("volumes", [format!("{id} {} {key} {name}", project.record.name)]);
            if !import.directory.as_os_str().is_empty() {
                self.describe("directories", [format!("{id} /{}", import.directory.display())]);
            }
            if !import.has_owner {
                self.describe(
                    "users",
                    users_of(project, images, key).iter().map(|user| format!("{id} {user}")),
                );
            }
            self.imports.insert(id, import.clone());
        }
        for (name, needs) in &project.translation.services {
            for path in images.get(&needs.image).into_iter().flat_map(Image::volumes) {
                if !needs.targets.contains(&path.into()) {
                    host.output.message(&format!(
                        "warning: {path} in {name} is an anonymous volume, and starts empty without `--import-volume \
                         {name}:{path}`"
                    ));
                }
            }
        }
    }

    /// Adds lines to a file.
    fn describe(&mut self, file: &str, lines: impl IntoIterator<Item = impl std::fmt::Display>) {
        self.description.entry(file.to_owned()).or_default().push_str(&text_of(lines));
    }

    /// Fetches the images, and fails if they do not fit beside the data.
    pub(crate) fn fetch_images(&self, host: &Host, room: &mut Room) -> Result<(), Failure> {
        // Images can share layers, so only the largest one is certain to need its whole size.
        let mut bytes = 0;
        for image in &self.images {
            let path = image.fetch(host)?;
            bytes = bytes.max(path.metadata().map_err(cannot("read", &path))?.len());
        }
        room.take(Size { bytes, files: 0 }).map_err(|failure| Failure {
            error: format!("cannot upload an image: {}", failure.error),
            ..failure
        })
    }

    pub(super) fn pack_description(&self, host: &Host) -> Result<Part, Failure> {
        let directory = host.path(&self.name());
        let mut files = resident::describe(&self.projects, &self.changed);
        files.extend(resident::describe_former(&self.former));
        for (name, contents) in files.iter().chain(&self.description) {
            let path = directory.join(name);
            let parent = path.parent().unwrap_or(&directory);
            std::fs::create_dir_all(parent).map_err(cannot("create", parent))?;
            std::fs::write(&path, contents).map_err(cannot("write", &path))?;
        }
        let parcel = Parcel::pack(host, Tree::of(&directory)?, Format::WithoutAttributes, false, None)?;
        Ok(Part { label: "the settings".to_owned(), content: Content::Stream(parcel.stream) })
    }

    /// Returns a part that the guest asks for.
    pub(super) fn part(&self, host: &Host, kind: &str, id: &str) -> Result<Part, Failure> {
        match kind {
            "image" => {
                if let Some(image) = self.images.iter().find(|image| image.id == id) {
                    return Ok(Part::file(&image.reference, image.fetch(host)?, 0));
                }
            }
            "files" => {
                if let Some((_, packed)) = self.mounts.values().find(|(own, _)| own == id) {
                    let content = match &packed.spooled {
                        Some(path) => Content::File { path: path.clone(), offset: 0 },
                        None => Content::Parcel(Box::new(packed.parcel.clone())),
                    };
                    return Ok(Part { label: packed.source.display().to_string(), content });
                }
                if let Some(Import { source, stream, .. }) = self.imports.get(id) {
                    return Ok(Part { label: source.clone(), content: Content::Stream(stream.clone()) });
                }
            }
            "system" => {
                if let Some(disk) = &self.system_disk {
                    return Ok(Part::file("the appliance", disk.clone(), SYSTEM_OFFSET));
                }
            }
            _ => {}
        }
        Err(Failure::new(
            exit::FAILURE,
            format!("the guest lacks {kind} {id}, which is not part of this update"),
        )
        .with_hint("add --compose or --image"))
    }
}

/// Lists the image of each container that mounts a volume, with the path at which it does.
fn users_of(project: &Project, images: &Images, key: &str) -> Vec<String> {
    let mut users = Vec::new();
    for (name, needs) in &project.translation.services {
        let Some(image) = images.get(&needs.image) else { continue };
        let mounts =
            project.translation.model.get("services").and_then(|all| all[name]["volumes"].as_array());
        for mount in mounts.into_iter().flatten().filter(|mount| mount["source"] == key) {
            users.push(format!("{} {}", image.name_in_guest(), unescaped(&mount["target"])));
        }
    }
    users.retain(|user| !user.contains(char::is_control));
    users
}

/// `mounts` has the line of each mount, which begins with the ID of its upload.
fn hash_of_inputs(needs: &Needs, mounts: &BTreeMap<&PathBuf, String>) -> String {
    let visible = mounts.iter().filter(|(path, _)| needs.paths.iter().any(|own| path.starts_with(own)));
    let ids = visible.filter_map(|(_, line)| line.split('\t').next()).filter(|id| *id != "-");
    super::short_id(blake3::hash(json!([Vec::from_iter(ids), needs.contents]).to_string().as_bytes()))
}
