//! Finds images in the files of --image-archive, which have the format of `docker save`, the OCI layout, or both.

use std::fs;
use std::path::Path;

use serde_json::{Value, json};
use sustain_node::exit;
use sustain_node::operations::Failure;

use super::images::{Image, Reference};
use crate::host;
use crate::host::{COPY_TIMEOUT, Host, cannot};

/// The annotations that name an image in an OCI layout. The first may hold only a tag.
const NAME: &str = "org.opencontainers.image.ref.name";
const FULL_NAME: &str = "io.containerd.image.name";

/// Returns the images of the archive that these references name. `link` is an unused name for temporary files.
pub(super) fn search(
    host: &Host,
    archive: &Path,
    link: &str,
    references: &[&str],
) -> Result<Vec<Image>, Failure> {
    if !archive.metadata().map_err(cannot("read", archive))?.is_file() {
        return Err(Failure::new(exit::USAGE, format!("{} is not a regular file", archive.display())));
    }
    // skopeo's syntax allows no colon in a path.
    let linked = archive.canonicalize().and_then(|path| std::os::unix::fs::symlink(path, host.path(link)));
    linked.map_err(cannot("link to", archive))?;
    let manifests = manifests(host, link);
    let mut images = Vec::new();
    let mut errors = Vec::new();
    for text in references {
        let reference = Reference::parse(text);
        let in_layout = |position: usize| {
            Image::inspect(host, text, format!("oci:{}:{position}", unpack(host, link, &manifests)?))
        };
        let by_digest =
            manifests.iter().position(|it| reference.digest.is_some_and(|digest| it["digest"] == digest));
        if let Some(position) = by_digest {
            images.push(in_layout(position)?);
            continue;
        }
        let found = Image::inspect(host, text, format!("docker-archive:{link}:{}", reference.tagged()));
        match found
            .or_else(|failure| by_name(&manifests, &reference, references).map_or(Err(failure), in_layout))
        {
            Ok(mut image) => {
                image.is_unverified = reference.digest.is_some();
                images.push(image);
            }
            Err(failure) => errors.push(failure.error),
        }
        host.check_interrupt()?;
    }
    if images.is_empty() {
        let what =
            format!("{} has none of the application's images:\n{}", archive.display(), errors.join("\n"));
        return Err(
            Failure::new(exit::FAILURE, what).with_hint("`docker save -o FILE NAME:TAG` writes an archive")
        );
    }
    Ok(images)
}

/// Lists the entries of an archive's OCI index. An archive without one has none.
fn manifests(host: &Host, link: &str) -> Vec<Value> {
    for member in ["index.json", "./index.json"] {
        let mut tar = host::tar();
        tar.current_dir(host.path("")).args([
            "--extract",
            "--to-stdout",
            "--occurrence",
            "--file",
            link,
            member,
        ]);
        if let Ok(printed) = host.run(&mut tar, COPY_TIMEOUT, member) {
            let index: Value = serde_json::from_str(&printed.data).unwrap_or_default();
            return index["manifests"]
                .as_array()
                .into_iter()
                .flatten()
                .filter(|it| it.is_object())
                .cloned()
                .collect();
        }
    }
    Vec::new()
}

/// Finds an entry by its full name. One that has only a tag matches if no other image of the application has that tag.
fn by_name(manifests: &[Value], wanted: &Reference<'_>, all: &[&str]) -> Option<usize> {
    let has_name = |manifest: &Value| {
        let mut names = [NAME, FULL_NAME].into_iter().filter_map(|key| manifest["annotations"][key].as_str());
        names.any(|name| Reference::parse(name).tagged() == wanted.tagged())
    };
    let is_unique = all.iter().filter(|other| Reference::parse(other).tag == wanted.tag).count() == 1;
    let has_only_tag =
        |it: &Value| it["annotations"][NAME] == wanted.tag && it["annotations"][FULL_NAME].is_null();
    manifests
        .iter()
        .position(has_name)
        .or_else(|| manifests.iter().position(has_only_tag).filter(|_| is_unique))
}

/// Unpacks an OCI layout once, and names each image by its position, because skopeo selects only by name.
fn unpack(host: &Host, link: &str, manifests: &[Value]) -> Result<String, Failure> {
    let name = format!("{link}-layout");
    let directory = host.path(&name);
    if directory.exists() {
        return Ok(name);
    }
    fs::create_dir(&directory).map_err(cannot("create", &directory))?;
    let mut tar = host::tar();
    tar.current_dir(host.path("")).args([
        "--extract",
        "--no-same-owner",
        "--file",
        link,
        "--directory",
        &name,
    ]);
    host.run(&mut tar, COPY_TIMEOUT, "cannot unpack an archive of images")?;
    let mut manifests = manifests.to_vec();
    for (position, manifest) in manifests.iter_mut().enumerate() {
        manifest["annotations"] = json!({ NAME: position.to_string() });
    }
    let index =
        host.write("index.json", &json!({ "schemaVersion": 2, "manifests": manifests }).to_string())?;
    fs::rename(&index, directory.join("index.json")).map_err(cannot("rename", &index))?;
    Ok(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bare_tag_matches_only_without_doubt() {
        let manifests = [
            json!({ "annotations": { NAME: "1", FULL_NAME: "docker.io/library/db:1" } }),
            json!({ "annotations": { NAME: "2" } }),
        ];
        let find = |all: &[&str]| by_name(&manifests, &Reference::parse(all[0]), all);
        assert_eq!(find(&["db:1", "web:1"]), Some(0));
        assert_eq!(find(&["web:1"]), None);
        assert_eq!(find(&["web:2", "db:1"]), Some(1));
        assert_eq!(find(&["web:2", "db:2"]), None);
    }
}
