//! One version of an application: the small files that describe it to the guest, and the large parts that they name.

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde_json::{Value, json};
use sustain_node::internal::exit;
use sustain_node::operations::Failure;

use super::appliance::{Appliance, SYSTEM_OFFSET};
use super::files::{self, Packed};
use super::host::Host;
use super::images::{self, Image};
use super::project::Project;
use super::translate::{Needs, entries};
use crate::output::to_value;

/// The label whose change makes Compose recreate a container when only its files have changed.
const INPUTS_LABEL: &str = "sustain.inputs";

pub(crate) struct Revision {
    pub(crate) id: u64,
    /// The files of the revision's directory in the guest.
    description: BTreeMap<String, String>,
    images: BTreeMap<String, Image>,
    pub(super) mounts: BTreeMap<PathBuf, Packed>,
    system_disk: Option<PathBuf>,
}

/// The bytes of a file from an offset on.
pub(super) struct Part {
    pub(super) label: String,
    pub(super) path: PathBuf,
    pub(super) offset: u64,
}

impl Revision {
    /// Creates a revision that changes nothing.
    pub(crate) fn new() -> Self {
        Self {
            id: rand::random(),
            description: BTreeMap::new(),
            images: BTreeMap::new(),
            mounts: BTreeMap::new(),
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

    /// Packs the project's files, and looks its images up.
    pub(crate) fn set_project(
        &mut self,
        host: &Host,
        project: &Project,
        archives: &[PathBuf],
        room_bytes: u64,
    ) -> Result<(), Failure> {
        let translation = &project.translation;
        self.mounts = files::pack(host, &translation.mounts, room_bytes)?;
        let references = translation.services.values().map(|needs| needs.image.as_str()).collect();
        self.images = images::resolve(host, &references, archives)?;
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
            Some(Packed { id, name, .. }) => format!("{id}\t{name}\t{}", path.display()),
            None => format!("-\t.\t{}", path.display()),
        });
        let mounts: Vec<String> = mounts.collect();
        self.describe("mounts", mounts);
        self.describe("images", Vec::from_iter(self.images.values().map(|image| image.id.clone())));
        self.describe("ports", ports);
        self.describe("networks", model.get("networks").map(Value::to_string));
        self.describe("compose.json", [format!("{:#}", Value::Object(model))]);
        self.describe("record.json", [to_value(&project.record)?.to_string()]);
        self.description.extend(translation.secrets.clone());
        Ok(())
    }

    fn describe(&mut self, file: &str, lines: impl IntoIterator<Item = String>) {
        self.description.insert(file.to_owned(), lines.into_iter().map(|line| line + "\n").collect());
    }

    fn hash_of_inputs(&self, needs: &Needs) -> String {
        let visible =
            self.mounts.iter().filter(|(path, _)| needs.paths.iter().any(|own| path.starts_with(own)));
        let ids: Vec<&str> = visible.map(|(_, packed)| packed.id.as_str()).collect();
        super::short_id(blake3::hash(json!([ids, needs.contents]).to_string().as_bytes()))
    }

    pub(crate) fn fetch_images(&self, host: &Host) -> Result<(), Failure> {
        self.images.values().try_for_each(|image| image.fetch(host).map(drop))
    }

    pub(super) fn pack_description(&self, host: &Host) -> Result<Part, Failure> {
        for (name, contents) in &self.description {
            host.write(name, contents)?;
        }
        let names: Vec<PathBuf> = self.description.keys().map(PathBuf::from).collect();
        Ok(Part {
            label: "the settings".to_owned(),
            path: files::archive(host, &host.path(""), &names)?,
            offset: 0,
        })
    }

    /// Returns a part that the guest asks for.
    pub(super) fn part(&self, host: &Host, kind: &str, id: &str) -> Result<Part, Failure> {
        match kind {
            "image" => {
                if let Some(image) = self.images.values().find(|image| image.id == id) {
                    return Ok(Part { label: image.reference.clone(), path: image.fetch(host)?, offset: 0 });
                }
            }
            "files" => {
                if let Some(packed) = self.mounts.values().find(|packed| packed.id == id) {
                    let label = packed.source.display().to_string();
                    return Ok(Part { label, path: host.path(&packed.id), offset: 0 });
                }
            }
            "system" => {
                if let Some(disk) = &self.system_disk {
                    return Ok(Part {
                        label: "the appliance".to_owned(),
                        path: disk.clone(),
                        offset: SYSTEM_OFFSET,
                    });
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
