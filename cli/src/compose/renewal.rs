//! Looks for newer images of the projects that a guest has. It needs neither their files nor the appliance.

use serde::Serialize;
use sustain_node::operations::Failure;

use super::images::Image;
use super::resident::Resident;
use super::translate::entries;
use crate::host::Host;

/// An image whose name leads to another one than the guest has.
#[derive(Serialize)]
pub(crate) struct Newer {
    pub(crate) project: String,
    pub(crate) image: String,
    pub(crate) installed: String,
    pub(crate) available: String,
    #[serde(skip)]
    found: Image,
}

#[derive(Default)]
pub(crate) struct Renewal {
    pub(crate) newer: Vec<Newer>,
    /// Why some images could not be looked up.
    pub(crate) problems: Vec<String>,
}

impl Renewal {
    /// Asks the registries for each image that has come from one, and whose tag may move.
    pub(crate) fn look_up(&mut self, host: &Host, project: &Resident) -> Result<(), Failure> {
        let record = &project.record;
        if record.origins.is_empty() {
            self.problems.push(format!(
                "the project {} is from an earlier release, and first needs an update with --compose or --image",
                record.name
            ));
        }
        for (reference, origin) in record.origins.iter().filter(|(_, origin)| origin.is_followed) {
            let found = Image::in_registry(host, reference).and_then(|it| it.check_platform().map(|()| it));
            host.check_interrupt()?;
            match found {
                Ok(found) if record.images.get(reference) == Some(&found.id) => {}
                Ok(mut found) => {
                    found.origin.is_followed = true;
                    self.newer.push(Newer {
                        project: record.name.clone(),
                        image: reference.clone(),
                        installed: origin.version.clone(),
                        available: found.origin.version.clone(),
                        found,
                    });
                }
                Err(failure) => self.problems.push(failure.error),
            }
        }
        Ok(())
    }

    /// Gives a project its newer images, and returns those.
    pub(crate) fn apply(&self, project: &mut Resident) -> Vec<Image> {
        let Resident { record, model, .. } = project;
        let mut images = Vec::new();
        for Newer { image: reference, found, .. } in self.newer.iter().filter(|it| it.project == record.name)
        {
            record.images.insert(reference.clone(), found.id.clone());
            record.origins.insert(reference.clone(), found.origin.clone());
            for (name, service) in entries(model, "services") {
                if record.services.get(name) == Some(reference) {
                    service.insert("image".to_owned(), found.name_in_guest().into());
                }
            }
            images.push(found.clone());
        }
        images
    }
}
