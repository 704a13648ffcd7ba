//! What `recover` brings back from a damaged archive, or from one that other clusters use too.

use std::fs;
use std::path::{Path, PathBuf};

use serde_json::{Value, json};

use super::histories::{Home, count_and_upload, start_recovered};
use super::{archive, burn_down};
use crate::cluster::Cluster;
use crate::recovery::{export, recover_with};
use crate::support::{files_below, flip};

pub(super) fn push(cluster: &Cluster, service: &str, file: &Path) {
    let region = format!("state={}", file.display());
    cluster.wait("a push", || cluster.at(0, &["push", service, "--region", &region]));
}

/// The files of one kind in the series of a service.
pub(super) fn objects(home: &Home, service: &str, kind: &str) -> Vec<PathBuf> {
    let mut all = files_below(home.folder.as_ref());
    all.retain(|file| {
        file.to_str().unwrap().contains(&format!("/{service}.")) && file.iter().any(|it| it == kind)
    });
    all
}

/// The outcome of each service in the output of `recover --json`, and the services.
fn outcomes(output: &str) -> (Value, Value) {
    let services = output.lines().next().unwrap().parse::<Value>().unwrap()["services"].take();
    let pair = |it: &Value| (it["service"].as_str().unwrap().to_owned(), it["outcome"].clone());
    (services.as_array().unwrap().iter().map(pair).collect(), services)
}

#[test]
fn damage_and_other_clusters_cost_only_their_own_services() {
    let mut home = Home::with_counter(1);
    let file = home.bench.write("state", b"data");
    push(&home.cluster, "files", &file);
    archive(&home.cluster, 0, &["set", &home.folder]);
    let trial = Cluster::start(1, &[]);
    export(&trial, &home.bench.path("trial recovery"));
    for service in ["files", "trial"] {
        push(&trial, service, &file);
    }
    let intact = count_and_upload(&home.cluster);
    archive(&trial, 0, &["set", &home.folder]);
    archive(&trial, 0, &["run"]);
    let (_, code, output) = home.try_recover(&["--json"]);
    let expected = json!({ "counter": "resumes", "files": "data-only", "trial": "other-cluster" });
    assert_eq!((code, outcomes(&output).0), (Some(0), expected), "{output}");

    let older = objects(&home, "counter", "packs");
    count_and_upload(&home.cluster);
    push(&home.cluster, "late", &file);
    archive(&home.cluster, 0, &["run"]);
    burn_down(&mut home.cluster);
    for pack in objects(&home, "counter", "packs").into_iter().filter(|pack| !older.contains(pack)) {
        fs::write(pack, "a bad sector").unwrap();
    }
    for kind in ["manifests", "histories", "summary.json"] {
        objects(&home, "late", kind).iter().for_each(|object| fs::remove_file(object).unwrap());
    }
    fs::create_dir(home.bench.path("archive/photos.2024")).unwrap();
    let (mut next, code, output) = home.try_recover(&["--json"]);
    let (found, services) = outcomes(&output);
    let expected = json!({
        "counter": "damaged", "files": "data-only", "late": "no-snapshot", "trial": "other-cluster",
    });
    assert_eq!((code, found), (Some(3), expected), "{output}");

    let add = |next: &Cluster, snapshot: &str| {
        recover_with(next, 0, &home.bench.path("recovery"), home.folder.as_ref(), &["--snapshot", snapshot])
    };
    assert_eq!(add(&next, "files@latest").0, Some(1), "a recovered service is never replaced");
    let fallback = services[0]["fallback"].as_str().unwrap();
    let (code, output) = add(&next, fallback);
    assert_eq!(code, Some(0), "{output}");
    assert_eq!(start_recovered(&mut next), intact);
}

#[test]
fn a_damaged_pin_costs_no_service() {
    let mut home = Home::start(Cluster::planned(1, &[]));
    push(&home.cluster, "files", &home.bench.write("state", b"first"));
    home.cluster.try_at(0, &["pin", "files@latest", "--name", "first"]).unwrap();
    archive(&home.cluster, 0, &["set", &home.folder]);
    archive(&home.cluster, 0, &["run"]);
    let pinned = objects(&home, "files", "manifests");
    push(&home.cluster, "files", &home.bench.write("state", b"second"));
    archive(&home.cluster, 0, &["run"]);
    burn_down(&mut home.cluster);
    flip(&pinned[0]);
    let (_, code, output) = home.try_recover(&[]);
    assert!(code == Some(3) && output.contains("the pin first of files stays in the archive"), "{output}");
    assert_eq!(home.try_recover(&["--no-pins"]).1, Some(0));
}
