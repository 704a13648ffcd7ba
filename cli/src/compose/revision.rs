//! One version of an application: the small files that describe it to the guest, and the large parts that they name.

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde_json::{Value, json};
use sustain_node::exit;
use sustain_node::operations::Failure;

use super::appliance::{Appliance, SYSTEM_OFFSET};
use super::files::Packed;
use super::images::Image;
use super::project::Project;
use super::room::Room;
use super::supply::Supply;
use super::translate::{Needs, entries, unescaped};
use super::volumes::Import;
use crate::host::{Host, cannot};
use crate::output::to_value;
use crate::upload::Size;
use crate::upload::stream::Stream;
use crate::upload::tree::Tree;
use crate::upload::{Format, Parcel};

/// The label whose change makes Compose recreate a container when only its files have changed.
const INPUTS_LABEL: &str = "sustain.inputs";

pub(crate) struct Revision {
    pub(crate) id: u64,
    /// The files of the revision's directory in the guest.
    description: BTreeMap<String, String>,
    images: BTreeMap<String, Image>,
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
            images: BTreeMap::new(),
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

    /// Names the project's mounts, and looks its images up.
    pub(crate) fn set_project(
        &mut self,
        host: &Host,
        project: &Project,
        supply: &Supply<'_>,
    ) -> Result<(), Failure> {
        let translation = &project.translation;
        self.images = supply.resolve(project)?;
        for (place, packed) in &project.packed {
            let mut packed = packed.clone();
            self.mounts.insert(place.clone(), (packed.identify(host, place)?, packed));
        }
        if !project.imports.is_empty() {
            self.set_imports(host, project);
        }
        let mut record = project.record.clone();
        let verified = self.images.values().filter(|image| !image.is_unverified);
        record.images = verified.map(|image| (image.reference.clone(), image.id.clone())).collect();
        let mut model = translation.model.clone();
        let mut ports = Vec::new();
        for (name, service) in entries(&mut model, "services") {
            let Some(needs) = translation.services.get(name) else { continue };
            service
                .insert("image".to_owned(), self.images.get(&needs.image).map(Image::name_in_guest).into());
            if let Value::Object(labels) = service.entry("labels").or_insert(json!({})) {
                labels.insert(INPUTS_LABEL.to_owned(), self.hash_of_inputs(needs).into());
            }
            ports.extend(needs.tcp_ports.iter().map(|port| format!("{name} {port}")));
        }
        let mounts = translation.mounts.keys().map(|path| match self.mounts.get(path) {
            Some((id, Packed { name, .. })) => format!("{id}\t{name}\t{}", path.display()),
            None => format!("-\t.\t{}", path.display()),
        });
        let mounts: Vec<String> = mounts.collect();
        self.describe("mounts", mounts);
        self.describe("images", Vec::from_iter(self.images.values().map(|image| image.id.clone())));
        self.describe("ports", ports);
        let shares = translation.shares.iter().map(|(key, share)| {
            let users = Vec::from_iter(share.users.iter().map(String::as_str)).join(" ");
            format!("{key} {} {} {users}", share.server, share.port)
        });
        self.describe("shares", shares);
        self.describe("networks", model.get("networks").map(Value::to_string));
        self.describe("compose.json", [format!("{:#}", Value::Object(model))]);
        self.describe("record.json", [to_value(&record)?.to_string()]);
        self.description.extend(translation.secrets.clone());
        Ok(())
    }

    /// Lists the volumes that start with data, and warns of those that only an image asks for.
    fn set_imports(&mut self, host: &Host, project: &Project) {
        let mut lines = Vec::new();
        let mut directories = Vec::new();
        let mut users = Vec::new();
        for (key, name) in &project.translation.volumes {
            let Some(import) = project.imports.get(key) else { continue };
            let id = super::short_id(blake3::hash(format!("{} {key}", self.id).as_bytes()));
            lines.push(format!("{id} {} {key} {name}", project.record.name));
            if !import.directory.as_os_str().is_empty() {
                directories.push(format!("{id} /{}", import.directory.display()));
            }
            if !import.has_owner {
                users.extend(self.users_of(project, key).iter().map(|user| format!("{id} {user}")));
            }
            self.imports.insert(id, import.clone());
        }
        self.describe("volumes", lines);
        self.describe("directories", directories);
        self.describe("users", users);
        for (name, needs) in &project.translation.services {
            for path in self.images.get(&needs.image).into_iter().flat_map(Image::volumes) {
                if !needs.targets.contains(&path.into()) {
                    host.output.message(&format!(
                        "warning: {path} in {name} is an anonymous volume, and starts empty without `--import-volume \
                         {name}:{path}`"
                    ));
                }
            }
        }
    }

    /// Lists the image of each container that mounts a volume, with the path at which it does.
    fn users_of(&self, project: &Project, key: &str) -> Vec<String> {
        let mut users = Vec::new();
        for (name, needs) in &project.translation.services {
            let Some(image) = self.images.get(&needs.image) else { continue };
            let mounts =
                project.translation.model.get("services").and_then(|all| all[name]["volumes"].as_array());
            for mount in mounts.into_iter().flatten().filter(|mount| mount["source"] == key) {
                users.push(format!("{} {}", image.name_in_guest(), unescaped(&mount["target"])));
            }
        }
        users.retain(|user| !user.contains(char::is_control));
        users
    }

    fn describe(&mut self, file: &str, lines: impl IntoIterator<Item = String>) {
        self.description.insert(file.to_owned(), lines.into_iter().map(|line| line + "\n").collect());
    }

    fn hash_of_inputs(&self, needs: &Needs) -> String {
        let visible =
            self.mounts.iter().filter(|(path, _)| needs.paths.iter().any(|own| path.starts_with(own)));
        let ids: Vec<&str> = visible.map(|(_, (id, _))| id.as_str()).collect();
        super::short_id(blake3::hash(json!([ids, needs.contents]).to_string().as_bytes()))
    }

    /// Fetches the images, and fails if they do not fit beside the data.
    pub(crate) fn fetch_images(&self, host: &Host, room: &mut Room) -> Result<(), Failure> {
        // Images can share layers, so only the largest one is certain to need its whole size.
        let mut bytes = 0;
        for image in self.images.values() {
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
        std::fs::create_dir_all(&directory).map_err(cannot("create", &directory))?;
        for (name, contents) in &self.description {
            host.write(&format!("{}/{name}", self.name()), contents)?;
        }
        let parcel = Parcel::pack(host, Tree::of(&directory)?, Format::WithoutAttributes, false, None)?;
        Ok(Part { label: "the settings".to_owned(), content: Content::Stream(parcel.stream) })
    }

    /// Returns a part that the guest asks for.
    pub(super) fn part(&self, host: &Host, kind: &str, id: &str) -> Result<Part, Failure> {
        match kind {
            "image" => {
                if let Some(image) = self.images.values().find(|image| image.id == id) {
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
