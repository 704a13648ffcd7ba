//! Generated trees go into an application by every way, and come out of its snapshot as they were.

use std::fs;

use serde_json::Value;
use sustain_testkit::process::output;

use super::bed::Bed;
use super::{Running, assert_has, create};
use crate::trees::{differences, generate};

const PROJECT: &str = r#"
mkdir -p bin shop disk/media/inbox backup/state; cp "$SOURCE/../testdata/compose/snap-docker" bin/docker
echo row >backup/state/table; tar -cf state.tar backup/state/table; echo new >key
ln -s ../disk/media shop/media; chmod 777 disk/media/inbox; echo old >shop/single
cat >shop/compose.yaml <<'END'
services:
  site:
    build: { dockerfile_inline: "FROM localhost/httpd:1" }
    volumes:
      - ./tree:/tree
      - ../${COMPOSE_PROJECT_NAME}-files:/files
      - ./media:/media
      - ./single:/single
      - ../disk/media/inbox:/inbox
      - folder:/folder
      - packed:/packed
      - state:/state
      - /anonymous
volumes: { folder: null, packed: null, state: null }
END"#;

/// An update keeps the owner of an existing directory, so the new tree gets the old owners.
const KEEP_OWNERS: &str = r#"
cd old-tree
find . -type d -exec sh -c 'new=../shop/tree/$1; test ! -d "$new" || chown --reference="$1" "$new"' - {} ';'
"#;

const IMPORTS: &str = "--compose shop --import-volumes --import-volume folder=folder \
    --import-volume packed=packed.tar.gz --import-volume state=state.tar --durability disk";

/// Copies a directory out of the newest snapshot, and compares it with its original.
fn compare(bed: &Bed, original: &str, in_guest: &str) -> String {
    let copy = tempfile::tempdir().unwrap();
    let path = copy.path().join("copy");
    bed.run(&format!("cp --keep-owners app:/data/{in_guest} {}", path.display()));
    // A copy out of a guest names and omits the setuid bit, so the guest itself counts those files.
    let found = differences(&bed.path(original), &path, 0o4000);
    let count = |path: &str| format!("find {path} -perm -4000 -exec echo \\; | wc -l");
    let inside = bed.run(&format!("exec app -- sh -c '{}'", count(&format!("/data/{in_guest}"))));
    assert_eq!(inside.trim(), bed.script(&count(original)).trim(), "{original}");
    if found.is_empty() { String::new() } else { format!("{original}:\n{}", found.concat()) }
}

fn in_container(bed: &Bed, script: &str) -> String {
    bed.run(&format!("exec app --container site -- sh -ec '{script}'")).trim().to_owned()
}

fn prepare(bed: &Bed) {
    bed.script(PROJECT);
    for (seed, name) in (1..).zip(["shop/tree", "shop-files", "folder", "packed", "anonymous", "copied"]) {
        generate(&bed.path(name), seed);
    }
    bed.script("tar --xattrs --xattrs-include='*' --sparse -C packed -czf packed.tar.gz .");
}

#[test]
#[ignore = "needs the appliance, its test images and root; make test-compose runs it"]
fn guest_gets_generated_trees_by_every_way_as_they_were() {
    let bed = Bed::new();
    prepare(&bed);
    create(&bed, &format!("{IMPORTS} --import-directory state=backup/state"));
    let printed = Running::printed(&bed);
    let warnings =
        Vec::from_iter(printed.lines().filter(|line| line.contains("warning") && !line.contains("KVM")));
    assert_eq!(warnings, ["warning: nothing checks site, except that it runs; give it a `healthcheck`"]);
    bed.run("cp --keep-owners copied app:/data/copied");
    let anonymous = bed.run("exec app -- sh -c 'cd /data; echo docker/volumes/shop_site-anonymous-*/_data'");
    let differences = [
        compare(&bed, "shop/tree", "files/project/tree"),
        compare(&bed, "shop-files", &format!("files/host{}", bed.path("shop-files").display())),
        compare(&bed, "folder", "docker/volumes/shop_folder/_data"),
        compare(&bed, "packed", "docker/volumes/shop_packed/_data"),
        compare(&bed, "anonymous", anonymous.trim()),
        compare(&bed, "copied", "copied"),
    ];
    assert!(differences.concat().is_empty(), "{}", differences.concat());
    let script = "stat -c %u:%g:%a /state; cat /state/table; echo shared >/inbox/new; cat /media/inbox/new";
    assert_eq!(in_container(&bed, script), "472:473:750\nrow\nshared");

    in_container(&bed, "cd /state; echo old >key; chown 472 key; chmod 600 key; ln -s /state/key /link");
    bed.run("cp --force --container site key app:/link");
    bed.run("cp --force --container site backup/state/. app:/state");
    assert_eq!(in_container(&bed, "stat -c %u:%a /state/key /state; cat /link"), "472:600\n472:750\nnew");
    bed.run("cp --force --container site key app:/single");
    in_container(&bed, "mkdir -p /tmp/backup; ln -s /state /tmp/backup/state");
    let refusal = Running::start(&bed, 0, "cp --force --container site backup app:/tmp").finish(&bed, 1);
    assert_has(&refusal, "only one of the two is a directory");
    assert_eq!(in_container(&bed, "cat /single"), "new");

    // This update runs as on another machine, which lacks the link.
    fs::rename(bed.path("shop/tree"), bed.path("old-tree")).unwrap();
    fs::remove_file(bed.path("shop/media")).unwrap();
    generate(&bed.path("shop/tree"), 7);
    bed.script(KEEP_OWNERS);
    let printed = Running::start(&bed, bed.standby(), "service update app --compose shop").finish(&bed, 0);
    assert_has(&printed, "shop-files (unchanged)");
    assert_eq!(compare(&bed, "shop/tree", "files/project/tree"), "");
    let count = fs::read_dir(bed.path("anonymous")).unwrap().count();
    let script =
        "cat /inbox/new /media/inbox/new; find /anonymous -mindepth 1 -maxdepth 1 -exec echo \\; | wc -l";
    assert_eq!(in_container(&bed, script), format!("shared\nshared\n{count}"));
}

#[test]
#[ignore = "needs the appliance, its test images and root; make test-compose runs it"]
fn a_dry_run_refuses_what_the_command_refuses_and_warns_of_nothing_cured() {
    let bed = Bed::new();
    prepare(&bed);
    let plan = |options: &str| -> Value {
        let words = format!("--json service create app --dry-run {options}");
        serde_json::from_str(&output(&mut bed.snapctl(0, &words)).unwrap()).unwrap()
    };
    let wrapped = plan(IMPORTS);
    assert_has(&wrapped["warnings"].to_string(), "--import-directory state=backup/state");
    assert!(wrapped["estimate"]["seconds_at_20_mbit"].as_u64() > Some(0) && wrapped["empty"][0].is_null());

    let write =
        |service: &str| fs::write(bed.path("one.yaml"), format!("services: {{ a: {service} }}")).unwrap();
    write("{ image: 'mongo:7', network_mode: host, expose: [27017] }");
    assert_eq!(plan("--compose one.yaml")["warnings"].as_array().unwrap().len(), 2);
    assert!(plan("--compose one.yaml --forward 27017 --cpu x86-64-v3")["warnings"][0].is_null());

    bed.script("mkfifo pipe; mkdir large; fallocate -l 600M large/file");
    for (service, options, exit_code, message) in [
        ("{ image: a, volumes: ['./pipe:/a'] }", "", 2, "neither a plain file"),
        ("{ image: a, volumes: ['./large:/a'] }", "--disk-size 2G", 2, "NFS or CIFS"),
        ("{ image: a }", "--image-archive state.tar", 1, "has none of the application's images"),
    ] {
        write(service);
        for dry_run in ["--dry-run", ""] {
            let words = format!("service create app --compose one.yaml {options} {dry_run}");
            assert_has(&Running::start(&bed, 0, &words).finish(&bed, exit_code), message);
        }
    }
}
