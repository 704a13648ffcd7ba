//! What `service create` makes of a project, with the real Compose, skopeo and Buildah, before its guest has booted.

use std::fs;

use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use sustain_testkit::process::output;

use super::bed::Bed;
use super::{Running, assert_has};

const FILES: &str = r#"
mkdir -p shop/deploy shop/data; cd shop
cat >compose.yaml <<'END'
services:
  web:
    image: localhost/httpd:1
    mem_reservation: 2g
    cpus: 2
    healthcheck: { test: "true", interval: 5s }
    post_start: [{ command: "true" }]
    volumes: [pages:/data, cache:/cache, ./absent:/absent]
volumes: { pages: null, cache: { external: true } }
END
echo 'services: { web: { ports: ["${PORT:-8001}:80"] } }' >compose.override.yaml
echo 'services: { web: { ports: ["8003:80"] } }' >deploy/other.yaml
echo PORT=8002 >../other.env"#;

fn plan(bed: &Bed, options: &str) -> Value {
    let words = format!("--json service create app --dry-run --compose {options}");
    serde_json::from_str(&output(&mut bed.snapctl(0, &words)).unwrap()).unwrap()
}

fn refusal(bed: &Bed, options: &str, exit_code: i32) -> String {
    Running::start(bed, 0, &format!("service create app --compose {options}")).finish(bed, exit_code)
}

#[test]
#[ignore = "needs the appliance, its test images and root; make test-compose runs it"]
fn a_directory_is_read_as_under_docker_and_its_plan_changes_nothing() {
    let bed = Bed::new();
    bed.script(FILES);
    let whole = plan(&bed, "shop --import-volume pages=shop/data --durability sync");
    assert_eq!(whole["ports"], json!(["8001:8001"]));
    assert_eq!(whole["copied"][0]["volume"], "pages");
    let absent = format!("{}, which does not exist", bed.path("shop/absent").display());
    assert_eq!(whole["empty"], json!(["the volume cache", absent]));
    for warning in ["post_start", "--memory 3G", "--cpus 2", "--durability disk"] {
        assert_has(&whole["warnings"].to_string(), warning);
    }
    assert_eq!(plan(&bed, "shop --env-file other.env")["ports"], json!(["8002:8002"]));
    let single = plan(&bed, "shop/compose.yaml");
    assert_eq!(single["ports"], json!([]));
    assert_has(&single["warnings"].to_string(), "compose.override.yaml is left out");
    fs::write(bed.path("shop/.env"), "COMPOSE_FILE=compose.yaml:deploy/other.yaml\n").unwrap();
    assert_eq!(plan(&bed, "shop")["ports"], json!(["8003:8003"]));

    assert_has(&refusal(&bed, "shop/data", 2), "none of compose.yaml");
    assert_has(&refusal(&bed, "shop --import-volume page=shop/data", 2), "no named volume page");
    assert_has(&refusal(&bed, "shop --outbound", 2), "snapctl allow outbound");
    output(&mut bed.snapctl(0, "allow outbound")).unwrap();
    assert_eq!(plan(&bed, "shop --outbound")["outbound"], true);
    output(&mut bed.snapctl(0, "allow --remove outbound")).unwrap();
    assert_has(&refusal(&bed, "shop --outbound", 2), "snapctl allow outbound");
    assert_eq!(bed.cluster.at(0, &["service", "ls"]), Some(json!([])));
}

/// The image of `a` is built on that of `b`. `c` and `d` are in an OCI archive with zstd, by tag and by digest.
const IMAGES: &str = r#"
skopeo copy --dest-compress-format zstd docker-archive:compose-images/httpd-1.tar oci-archive:oci.tar:7
digest=$(tar -xOf oci.tar index.json | grep -o 'sha256:[0-9a-f]*')
mkdir shop; cd shop; echo 1 >file
printf 'FROM scratch\nARG NAME\nCOPY $NAME /\n' >Dockerfile
cat >compose.yaml <<END
services:
  a: { build: { dockerfile_inline: "FROM localhost/base\nCOPY file /copy" } }
  b: { image: localhost/base, pull_policy: build, build: { args: [NAME=file] } }
  c: { image: "localhost/any:7" }
  d: { image: "localhost/pinned:1@$digest" }
END"#;

#[test]
#[ignore = "needs the appliance, its test images and root; make test-compose runs it"]
fn images_come_from_builds_and_oci_archives() {
    let bed = Bed::new();
    bed.script(IMAGES);
    let words = "service create app --compose shop --builder buildah --image-archive oci.tar";
    let mut create = Running::start(&bed, 0, words);
    create.wait_for(&bed, "to pass its probe");
    kill_process(Pid::from_child(&create.0), Signal::INT).unwrap();
    let printed = create.finish(&bed, 130);
    for step in ["fetching app-a", "fetching localhost/base", "fetching localhost/any:7"] {
        assert_has(&printed, step);
    }
    assert!(!printed.contains("looking up") && !printed.contains("chosen by its tag"), "{printed}");
}
