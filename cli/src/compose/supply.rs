//! Decides where each image comes from: an archive, a build, the guest, this machine or a registry.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use sustain_node::exit;
use sustain_node::operations::Failure;

use super::builder::Builder;
use super::image_archive;
use super::images::{Image, Reference};
use super::project::{Occasion, Project};
use super::translate::build::{Build, Dockerfile};
use super::translate::{Needs, PullPolicy};
use crate::host::{Host, cannot};

const USE_AN_ARCHIVE: &str = "--image-archive takes an image from a file of `docker save`";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Place {
    Guest,
    /// This machine's Docker, Podman or Buildah.
    Local,
    Registry,
    Build,
}

/// The places at which an image is sought, in order. Data from the local Docker needs the image that wrote it, because
/// the same tag in the registry may be a version that cannot read it.
fn places(needs: &Needs, occasion: Occasion) -> &'static [Place] {
    use Place::{Build, Guest, Local, Registry};
    let reference = Reference::parse(&needs.image);
    let is_moving_in = occasion == Occasion::MoveIn;
    match needs.pull_policy {
        PullPolicy::Build | PullPolicy::Never if needs.build.is_some() && is_moving_in => &[Local, Build],
        PullPolicy::Build | PullPolicy::Never if needs.build.is_some() => &[Build],
        PullPolicy::Never => &[Local, Guest],
        _ if is_moving_in && needs.pull_policy != PullPolicy::Always => &[Local, Registry, Build],
        _ if reference.digest.is_some() => &[Guest, Registry, Build],
        _ if reference.tag == "latest" => &[Registry, Build],
        // This machine's image may be older than the one that has written the guest's data.
        PullPolicy::Missing if occasion == Occasion::Update => &[Guest, Registry, Build],
        PullPolicy::Missing => &[Local, Registry, Build],
        _ => &[Registry, Build],
    }
}

/// Images by their names in the file.
pub(crate) type Images = BTreeMap<String, Image>;

pub(crate) struct Supply<'a> {
    host: &'a Host,
    archives: &'a [PathBuf],
    /// The names of the images of all projects, and those of them that the archives have.
    references: Vec<&'a str>,
    archived: OnceCell<Result<Images, Failure>>,
    builder: OnceCell<Result<Builder, Failure>>,
}

impl<'a> Supply<'a> {
    pub(crate) fn new(
        host: &'a Host,
        projects: &'a [Project],
        archives: &'a [PathBuf],
        builder: Option<Builder>,
    ) -> Self {
        let services = projects.iter().flat_map(|project| project.translation.services.values());
        let references =
            BTreeSet::from_iter(services.map(|needs| needs.image.as_str())).into_iter().collect();
        let builder = builder.map_or_else(OnceCell::new, |it| OnceCell::from(Ok(it)));
        Self { host, archives, references, archived: OnceCell::new(), builder }
    }

    fn read_archives(&self) -> Result<Images, Failure> {
        let mut images = Images::new();
        for (number, archive) in self.archives.iter().enumerate() {
            for image in
                image_archive::search(self.host, archive, &format!("archive-{number}"), &self.references)?
            {
                images.entry(image.reference.clone()).or_insert(image);
            }
        }
        Ok(images)
    }

    fn builder(&self) -> Result<Builder, Failure> {
        self.builder.get_or_init(|| Builder::find(self.host)).clone()
    }

    /// Returns the project's images that the archives have, and a service for each other image.
    fn search_archives<'p>(&self, project: &'p Project) -> Result<(Images, Vec<&'p Needs>), Failure> {
        let mut pending: Vec<&Needs> = project.translation.services.values().collect();
        // Of the services that share an image, one that can build it decides.
        pending.sort_by_key(|needs| (&needs.image, needs.build.is_none(), needs.pull_policy));
        pending.dedup_by_key(|needs| needs.image.clone());
        let mut images = self.archived.get_or_init(|| self.read_archives()).clone()?;
        images.retain(|reference, _| pending.iter().any(|needs| needs.image == *reference));
        pending.retain(|needs| !images.contains_key(&needs.image));
        Ok((images, pending))
    }

    /// Fails wherever [`Self::resolve`] would, as far as that is known without a registry or a build.
    pub(crate) fn check(&self, project: &Project) -> Result<(), Failure> {
        let (images, pending) = self.search_archives(project)?;
        images.values().try_for_each(Image::check_platform)?;
        'images: for needs in pending {
            if lacks_its_build(needs, project) {
                continue;
            }
            for place in places(needs, project.occasion) {
                let may_have = match place {
                    Place::Guest => project.record.images.contains_key(&needs.image),
                    Place::Local => {
                        self.builder().is_ok_and(|it| it.has(self.host, &local_name(needs, project)))
                    }
                    Place::Registry => true,
                    Place::Build => self.can_build(needs)?,
                };
                if may_have {
                    continue 'images;
                }
            }
            return Err(unknown(&needs.image).with_hint(USE_AN_ARCHIVE));
        }
        Ok(())
    }

    /// Whether the service has a build. Fails if that lacks its program or its files.
    fn can_build(&self, needs: &Needs) -> Result<bool, Failure> {
        let Some(Build { context, dockerfile, .. }) = &needs.build else { return Ok(false) };
        let mut paths = vec![Path::new(context)];
        if let Dockerfile::Path(path) = dockerfile {
            paths.push(path);
        }
        // A relative path belongs to a context that is a URL.
        for path in paths.into_iter().filter(|path| path.is_absolute()) {
            path.metadata().map_err(cannot("build from", path))?;
        }
        self.builder().map(|_| true)
    }

    /// Finds the images that need no build and no copy, for the plan of a dry run. It warns of those that it cannot.
    pub(crate) fn preview(&self, project: &Project) -> Result<Images, Failure> {
        let (mut images, pending) = self.search_archives(project)?;
        for needs in pending {
            let found = match places(needs, project.occasion) {
                [Place::Guest, ..] => in_guest(&needs.image, project),
                [Place::Registry, ..] => Image::in_registry(self.host, &needs.image)
                    .inspect_err(|failure| self.host.output.message(&format!("warning: {}", failure.error)))
                    .ok(),
                _ => None,
            };
            self.host.check_interrupt()?;
            images.extend(found.map(|image| (needs.image.clone(), image)));
        }
        Ok(images)
    }

    /// Finds or builds each image of the project.
    pub(crate) fn resolve(&self, project: &Project) -> Result<Images, Failure> {
        let (mut images, mut pending) = self.search_archives(project)?;
        while !pending.is_empty() {
            let next = pending.iter().position(|needs| !builds_on_any(needs, &pending)).unwrap_or(0);
            let needs = pending.remove(next);
            images.insert(needs.image.clone(), self.find(needs, project)?);
        }
        for image in images.values().filter(|image| image.is_unverified) {
            let reference = &image.reference;
            self.host.output.message(&format!(
                "warning: {reference} was chosen by its tag, because its archive does not have that digest"
            ));
        }
        images.values().try_for_each(Image::check_platform)?;
        Ok(images)
    }

    fn find(&self, needs: &Needs, project: &Project) -> Result<Image, Failure> {
        let reference = &needs.image;
        let mut failure = unknown(reference);
        let is_followed = places(needs, Occasion::Update).first() == Some(&Place::Registry);
        for place in places(needs, project.occasion) {
            match place {
                Place::Guest => {
                    if let Some(mut image) = in_guest(reference, project) {
                        image.origin.is_followed = is_followed;
                        return Ok(image);
                    }
                }
                Place::Local => {
                    let name = local_name(needs, project);
                    if let Some(builder) = self.builder().ok().filter(|it| it.has(self.host, &name)) {
                        self.host.say(&format!("taking {name} from {}", builder.program()));
                        let mut image = self.take(builder, reference, &name)?;
                        image.origin.is_followed = is_followed && needs.build.is_none();
                        return Ok(image);
                    }
                }
                Place::Registry => match Image::in_registry(self.host, reference) {
                    Ok(mut image) => {
                        image.origin.is_followed = is_followed;
                        return Ok(image);
                    }
                    Err(error) if needs.build.is_some() => {
                        self.host.output.message(&format!("warning: {}; it is built instead", error.error));
                    }
                    Err(error) => failure = error,
                },
                Place::Build if lacks_its_build(needs, project) => {
                    failure =
                        Failure::new(exit::FAILURE, format!("the files that build {reference} are missing"));
                }
                Place::Build => {
                    if let Some(build) = &needs.build {
                        let builder = self.builder()?;
                        let id = builder.build(self.host, &Reference::parse(reference).tagged(), build)?;
                        return self.take(builder, reference, &id);
                    }
                }
            }
            self.host.check_interrupt()?;
        }
        // A checkout has neither the archive nor the files from which an image has come.
        if project.record.origins.get(reference).is_some_and(|origin| !origin.is_followed)
            && let Some(image) = in_guest(reference, project)
        {
            self.host
                .output
                .message(&format!("warning: the guest keeps its image {reference}: {}", failure.error));
            return Ok(image);
        }
        Err(failure.with_hint(USE_AN_ARCHIVE))
    }

    fn take(&self, builder: Builder, reference: &str, local_name: &str) -> Result<Image, Failure> {
        let file = format!("saved-{}", super::short_id(blake3::hash(reference.as_bytes())));
        builder.save(self.host, local_name, &file)?;
        Image::inspect(self.host, reference, format!("docker-archive:{file}"))
    }
}

fn in_guest(reference: &str, project: &Project) -> Option<Image> {
    let origin = project.record.origins.get(reference).cloned().unwrap_or_default();
    Some(Image::in_guest(reference, project.record.images.get(reference)?, origin))
}

/// Whether the guest has an image that was built, and this machine lacks the files for that.
fn lacks_its_build(needs: &Needs, project: &Project) -> bool {
    let Some(Build { context, dockerfile, .. }) = &needs.build else { return false };
    let path = match dockerfile {
        Dockerfile::Path(path) => path,
        Dockerfile::Inline(_) => Path::new(context),
    };
    let was_built = project.record.origins.get(&needs.image).is_some_and(|origin| !origin.is_followed);
    was_built && path.is_absolute() && !path.exists()
}

fn unknown(reference: &str) -> Failure {
    let what = format!(
        "{reference} has `pull_policy: never`, and is known neither on this machine nor in the guest"
    );
    Failure::new(exit::FAILURE, what)
}

/// Returns an image's name on this machine. One that the file does not name begins with the project's name there.
fn local_name(needs: &Needs, project: &Project) -> String {
    match needs.image.strip_prefix(&format!("{}-", project.record.name)) {
        Some(service) if needs.pull_policy == PullPolicy::Build => {
            format!("{}-{service}", project.record.docker_name)
        }
        _ => needs.image.clone(),
    }
}

/// Whether a service's build mentions an image that one of the others builds.
fn builds_on_any(needs: &Needs, others: &[&Needs]) -> bool {
    let Some(Build { dockerfile, options, .. }) = &needs.build else { return false };
    let text = match dockerfile {
        Dockerfile::Inline(text) => text.clone(),
        // The build reports a file that cannot be read.
        Dockerfile::Path(path) if path.is_file() => {
            std::fs::File::open(path).and_then(crate::host::read).unwrap_or_default()
        }
        Dockerfile::Path(_) => String::new(),
    };
    let text = format!("{text} {}", options.join(" ")).replace("docker-image://", "");
    let words = text.split(|it: char| it.is_whitespace() || it == '=' || it == '"');
    let mentioned: Vec<String> = words.map(|word| Reference::parse(word).tagged()).collect();
    let mut built = others.iter().filter(|other| other.build.is_some() && other.image != needs.image);
    built.any(|other| mentioned.contains(&Reference::parse(&other.image).tagged()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pull_policy_decides_where_an_image_is_sought_first() {
        for (image, pull_policy, occasion, first) in [
            ("db:1", PullPolicy::Unset, Occasion::Update, Place::Registry),
            ("db:1", PullPolicy::Unset, Occasion::MoveIn, Place::Local),
            ("db:1", PullPolicy::Always, Occasion::MoveIn, Place::Registry),
            ("db:1", PullPolicy::Missing, Occasion::Update, Place::Guest),
            ("db", PullPolicy::Missing, Occasion::Update, Place::Registry),
            ("db@sha256:f", PullPolicy::Always, Occasion::Update, Place::Guest),
            ("db", PullPolicy::Never, Occasion::Update, Place::Local),
        ] {
            let needs = Needs { image: image.to_owned(), pull_policy, ..Needs::default() };
            let places = places(&needs, occasion);
            assert_eq!(places[0], first, "{image} {pull_policy:?}");
            assert_eq!(places.contains(&Place::Registry), pull_policy != PullPolicy::Never);
        }
    }
}
