//! Finds the data that an update would take from an application, although the operator may not mean that.

use std::collections::BTreeMap;
use std::path::Path;

use sustain_node::operations::Failure;

use super::images::Reference;
use super::project::Project;
use super::record::Record;
use super::stage::{STEP_TIMEOUT, Stager};
use crate::text;

/// A mount that shrinks by this much loses data, and not only configuration. A guess.
const SHRINKAGE_BYTES_MIN: u64 = 64 << 20;

/// Prints the size of the ledger's files in the mount of the first argument, without those in the further ones.
const SUM_LEDGER: &str = r#"BEGIN { count = ARGC; ARGC = 1 }
{
    path = substr($0, length($1 $2 $3) + 4) "/"
    if (index(path, ARGV[1] "/") != 1) next
    for (at = 2; at < count; at++) if (index(path, ARGV[at] "/") == 1) next
    bytes += $1
}
END { printf "%.0f", bytes }"#;

/// Prints the name and the container's path of each volume of a project's containers.
const LIST_VOLUMES: &str = r#"set -e
containers=$(docker ps --all --quiet --filter "label=com.docker.compose.project=$0")
echo "$containers" | xargs -r docker inspect --format '{{range .Mounts}}{{println .Name .Destination}}{{end}}'"#;

/// Writes a path as the guest's ledger does.
fn as_in_ledger(path: &Path) -> String {
    path.as_os_str().as_encoded_bytes().escape_ascii().to_string()
}

/// The size of the files that earlier uploads have put into a mount.
fn uploaded_bytes(stager: &Stager, project: &Project, place: &Path) -> Result<u64, Failure> {
    let all = project.translation.mounts.keys().chain(&project.other_mounts);
    let inner = all.filter(|other| other.starts_with(place) && *other != place);
    let mut paths = vec![as_in_ledger(place)];
    paths.extend(inner.map(|path| as_in_ledger(path)));
    let script = r#"if [ -e /data/ledger ]; then awk "$0" "$@" </data/ledger; else echo 0; fi"#;
    let mut command = vec!["sh", "-c", script, SUM_LEDGER];
    command.extend(paths.iter().map(String::as_str));
    let answer = stager.insist(|| stager.ask(&command, STEP_TIMEOUT, &mut |_| Ok(())))?;
    Ok(answer.trim().parse().unwrap_or(u64::MAX))
}

/// Keeps an empty directory, such as a mount point without its disk, from replacing files in the guest. Returns a
/// sentence for each other mount that would lose much.
pub(crate) fn of_mounts(stager: &Stager, project: &mut Project) -> Result<Vec<String>, Failure> {
    let mut losses = Vec::new();
    for (place, packed) in project.packed.clone() {
        if packed.is_unchanged {
            continue;
        }
        let former_bytes = uploaded_bytes(stager, project, &place)?;
        let lost_bytes = former_bytes.saturating_sub(packed.parcel.size().bytes);
        let source = packed.source.display();
        if former_bytes > 0 && !packed.parcel.survey.has_files {
            let warning = format!("{source} has no files, so the guest keeps those in {}", place.display());
            project.translation.warnings.push(warning);
            project.packed.remove(&place);
        } else if lost_bytes >= SHRINKAGE_BYTES_MIN {
            let size = text::bytes(lost_bytes);
            losses.push(format!("the guest may lose {size} of the files that it has received from {source}"));
        }
    }
    Ok(losses)
}

/// Says so if a project seems to be another application than the one whose volumes it would get: it has another name
/// under Docker, and lacks one of the images.
pub(crate) fn of_replacement(earlier: &Record, new: &Record) -> Option<String> {
    if earlier.docker_name.is_empty() || earlier.docker_name == new.docker_name {
        return None;
    }
    let is_kept = |image: &str| {
        new.services.values().any(|other| Reference::parse(other).name == Reference::parse(image).name)
    };
    let lacking = earlier.services.values().find(|image| !is_kept(image))?;
    Some(format!(
        "{} would replace {}, which runs {lacking}, and get its data; --add puts it beside that instead",
        new.docker_name, earlier.docker_name
    ))
}

/// The container's path for each volume of a project to which Docker has given a random name.
pub(crate) fn anonymous_volumes(stager: &Stager, project: &str) -> Result<BTreeMap<String, String>, Failure> {
    let command = ["sh", "-c", LIST_VOLUMES, project];
    let listing = stager.insist(|| stager.ask(&command, STEP_TIMEOUT, &mut |_| Ok(())))?;
    let is_random = |name: &str| name.len() == 64 && name.bytes().all(|byte| byte.is_ascii_hexdigit());
    let volumes = listing.lines().filter_map(|line| line.split_once(' ')).filter(|(name, _)| is_random(name));
    Ok(volumes.map(|(name, path)| (name.to_owned(), path.to_owned())).collect())
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn the_files_of_inner_and_similar_mounts_do_not_count() {
        let ledger = tempfile::NamedTempFile::new().unwrap();
        let lines = "5000000000 1 2 /m/\\xc3\\xa4 b/1\n20 1 2 /m/\\xc3\\xa4 b/in/2\n300 1 2 /m/\\xc3\\xa4 bc\n4 1 2 /f";
        std::fs::write(&ledger, lines).unwrap();
        for (mounts, bytes) in
            [(&["/m/ä b"][..], "5000000020"), (&["/m/ä b", "/m/ä b/in"], "5000000000"), (&["/f"], "4")]
        {
            let mut awk = Command::new("awk");
            awk.arg(SUM_LEDGER).args(mounts.iter().map(|path| as_in_ledger(Path::new(path))));
            assert_eq!(awk.stdin(ledger.reopen().unwrap()).output().unwrap().stdout, bytes.as_bytes());
        }
    }

    #[test]
    fn only_another_name_together_with_a_missing_image_is_another_application() {
        let record = |docker_name: &str, images: &[&str]| Record {
            docker_name: docker_name.to_owned(),
            services: images.iter().map(|image| (image.to_string(), image.to_string())).collect(),
            ..Record::default()
        };
        let earlier = record("git", &["gitea:1", "postgres:16"]);
        for (name, images, is_other) in [
            ("wiki", &["wiki:1", "postgres:16"][..], true),
            ("git", &["forgejo:9", "postgres:16"], false),
            ("checkout", &["gitea:2", "postgres:17", "redis"], false),
        ] {
            assert_eq!(of_replacement(&earlier, &record(name, images)).is_some(), is_other, "{name}");
        }
    }
}
