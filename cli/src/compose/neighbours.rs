//! Logic: what a project shares with the other projects of its guest.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use super::ports::Published;
use super::resident::Resident;
use super::translate::{Mount, unescaped};

/// The networks, volumes and containers that exist in the guest without a project.
#[derive(Debug, Default)]
pub(super) struct Lent {
    /// The section and the name of each network and volume in the guest.
    in_guest: BTreeSet<(&'static str, String)>,
    /// The name in the guest for each section and name under Docker.
    renamed: BTreeMap<(&'static str, String), String>,
    pub(super) containers: BTreeSet<String>,
}

const SECTIONS: [&str; 2] = ["networks", "volumes"];

impl Lent {
    /// `earlier` is the version that the project replaces. It keeps what it has created, and what it has borrowed.
    pub(super) fn new(neighbours: &[Resident], earlier: Option<&Resident>) -> Self {
        let mut lent = Self::default();
        for section in SECTIONS {
            for neighbour in neighbours {
                for (key, name, _) in neighbour.resources(section) {
                    if let Some(under_docker) = neighbour.record.docker_names.get(&format!("{section}.{key}"))
                    {
                        lent.renamed.insert((section, under_docker.clone()), name.clone());
                    }
                    lent.in_guest.insert((section, name));
                }
            }
            for (key, name, is_borrowed) in earlier.iter().flat_map(|it| it.resources(section)) {
                let under_docker =
                    earlier.and_then(|it| it.record.docker_names.get(&format!("{section}.{key}")));
                if is_borrowed {
                    lent.renamed.extend(under_docker.map(|it| ((section, it.clone()), name.clone())));
                    lent.in_guest.insert((section, name));
                } else {
                    lent.renamed.retain(|(own, _), other| (*own, &*other) != (section, &name));
                    lent.in_guest.remove(&(section, name));
                }
            }
        }
        for neighbour in neighbours {
            for (service, definition) in neighbour.section("services") {
                let usual = format!("{}-{service}-1", neighbour.record.name);
                lent.containers.insert(definition.get("container_name").map_or(usual, unescaped));
            }
        }
        lent
    }

    /// Returns the guest's name for a network or volume of the file, if the project need not create it.
    pub(super) fn find(&self, section: &'static str, name: &str, is_external: bool) -> Option<String> {
        let key = (section, name.to_owned());
        if is_external && let Some(renamed) = self.renamed.get(&key) {
            return Some(renamed.clone());
        }
        self.in_guest.get(&key).map(|(_, name)| name.clone())
    }
}

/// The mounts that the neighbours fill, by their paths in the guest.
pub(super) fn mounts(neighbours: &[Resident]) -> BTreeMap<PathBuf, Mount> {
    let mut mounts = BTreeMap::new();
    for neighbour in neighbours {
        for place in neighbour.mounts().into_keys() {
            let source = neighbour.record.mounts.get(place).cloned().unwrap_or_default();
            mounts.insert(place.to_owned(), Mount { source, is_required: false });
        }
    }
    mounts
}

/// Returns the neighbour that fills a mount of a project. The project itself does so if its `earlier` version has, or
/// if the mount is in its own directory and only lies inside a neighbour's.
pub(super) fn lender_of<'a>(
    place: &Path,
    is_in_own_directory: bool,
    neighbours: &'a [Resident],
    earlier: Option<&Resident>,
) -> Option<&'a str> {
    if earlier.is_some_and(|earlier| earlier.mounts().contains_key(place)) {
        return None;
    }
    let covers = |outer: &&Path| place == *outer || (place.starts_with(outer) && !is_in_own_directory);
    let lender = neighbours.iter().find(|it| it.mounts().keys().any(covers))?;
    Some(&lender.record.name)
}

/// Names the ports that a neighbour publishes too.
pub(super) fn port_conflicts(ports: &[Published], neighbours: &[Resident]) -> Vec<String> {
    let mut conflicts = Vec::new();
    for neighbour in neighbours {
        for port in ports.iter().filter(|port| !port.among(&neighbour.record.ports).is_empty()) {
            conflicts.push(format!("the project {} already publishes port {port}", neighbour.record.name));
        }
    }
    conflicts
}

/// Lists what goes with a project, as lines for the appliance. Whatever a neighbour uses stays.
pub(crate) fn removals(project: &Resident, neighbours: &[Resident], is_purged: bool) -> Vec<String> {
    let lent = Lent::new(neighbours, None);
    let unshared = |section| {
        let names = project.resources(section).map(|(_, name, _)| name);
        Vec::from_iter(names.filter(|name| lent.find(section, name, false).is_none()))
    };
    let kind = if is_purged { "containers-and-volumes" } else { "containers" };
    let mut lines = vec![format!("{kind} {}", project.record.name)];
    lines.extend(unshared("networks").iter().map(|name| format!("network {name}")));
    if is_purged {
        let volumes = unshared("volumes").into_iter().chain(project.record.left_volumes.clone());
        lines.extend(volumes.map(|name| format!("volume {name}")));
        let used = Vec::from_iter(neighbours.iter().flat_map(|it| it.record.mounts.keys()));
        for place in project.record.mounts.keys() {
            if !used.iter().any(|other| place.starts_with(other) || other.starts_with(place)) {
                lines.push(format!("files {}", place.display()));
            }
        }
    }
    lines
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::compose::resident::tests::resident;

    fn owner_and_borrower() -> [Resident; 2] {
        let own = json!({
            "networks": { "proxy": { "name": "proxy" }, "default": { "name": "home_default" } },
            "volumes": { "certs": { "name": "home_certs" }, "logs": { "name": "home_logs" } },
        });
        let borrowed = json!({
            "networks": { "front": { "name": "proxy", "external": true } },
            "volumes": { "keys": { "name": "home_certs", "external": true }, "pages": { "name": "wiki_pages" } },
        });
        let mut owner = resident("home", "/data/files/host/srv", own);
        owner.record.docker_names.insert("volumes.certs".to_owned(), "caddy_certs".to_owned());
        let mut borrower = resident("wiki", "/data/files/host/srv/wiki", borrowed);
        borrower.files.remove("mounts");
        borrower.record.docker_names.insert("volumes.keys".to_owned(), "caddy_certs".to_owned());
        [owner, borrower]
    }

    #[test]
    fn an_owner_stays_the_owner_and_a_borrower_outlives_it() {
        let [owner, borrower] = owner_and_borrower();
        let owners = [owner.clone()];
        for lent in [Lent::new(&owners, None), Lent::new(&[], Some(&borrower))] {
            assert_eq!(lent.find("volumes", "caddy_certs", true).unwrap(), "home_certs");
            assert_eq!(lent.find("volumes", "caddy_certs", false), None);
            assert_eq!(lent.find("networks", "proxy", false).unwrap(), "proxy");
            assert_eq!(lent.find("volumes", "proxy", true), None);
        }
        let lent = Lent::new(std::slice::from_ref(&borrower), Some(&owner));
        assert_eq!(
            [lent.find("networks", "proxy", true), lent.find("volumes", "caddy_certs", true)],
            [None, None]
        );
        let inner = Path::new("/data/files/host/srv/wiki");
        assert_eq!(lender_of(inner, false, &owners, Some(&borrower)), Some("home"));
        assert_eq!(lender_of(inner, true, &owners, None), None);
        assert_eq!(lender_of(Path::new("/data/files/host/srv"), false, &owners, Some(&owner)), None);
    }

    #[test]
    fn a_removal_takes_data_only_on_request_and_never_that_of_a_neighbour() {
        let [owner, borrower] = owner_and_borrower();
        let neighbours = [borrower.clone()];
        assert_eq!(removals(&owner, &neighbours, false), ["containers home", "network home_default"]);
        let purged = ["containers-and-volumes home", "network home_default", "volume home_logs"];
        assert_eq!(removals(&owner, &neighbours, true), purged);
        assert_eq!(removals(&borrower, &[owner], true), ["containers-and-volumes wiki", "volume wiki_pages"]);
        assert_eq!(removals(&borrower, &[], true).last().unwrap(), "files /data/files/host/srv/wiki");
    }
}
