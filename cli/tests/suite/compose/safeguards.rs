//! An update, a restore or a removal takes no data that the operator has not given up. `make test-compose` runs it.

use sustain_testkit::process::output;

use super::bed::Bed;
use super::{MEMORY_MIB, Running, SITE, assert_has, get};

const HTTPD: &str = "--image-archive compose-images/httpd-1.tar";

fn update(bed: &Bed, options: &str, exit_code: i32) -> String {
    Running::start(bed, 0, &format!("service update app {options}")).finish(bed, exit_code)
}

fn create(bed: &Bed) {
    bed.script(
        r#"mkdir site music wiki; echo first >site/motd; echo song >music/song; head -c 70M /dev/zero >music/album
        echo "services: {web: {image: 'localhost/httpd:1', init: true, ports: ['8080:80'],
            volumes: ['pages:/data', '$PWD/music:/data/music', './motd:/data/motd', /cache]}}
volumes: {pages: {}}" >site/compose.yaml
        echo "services: {web: {image: 'localhost/page:1', init: true, volumes: ['$PWD/music:/music']}}" \
            >wiki/compose.yaml"#,
    );
    let hardware = format!("--durability disk --cpu qemu64 --memory {MEMORY_MIB}M --disk-size 3G");
    Running::start(bed, 0, &format!("service create app --compose site {HTTPD} {hardware}")).finish(bed, 0);
    bed.run("pin app@latest --name first");
}

fn keep_the_library(bed: &Bed) {
    let options = format!("--compose site {HTTPD}");
    bed.script("rm music/album");
    assert_has(&update(bed, &options, 2), "the guest may lose");
    bed.script("rm music/song; echo second >site/motd");
    assert_has(&update(bed, &options, 0), "has no files, so the guest keeps");
    assert_eq!([get(bed, SITE, "/music/song"), get(bed, SITE, "/motd")], ["song\n", "second\n"]);
}

fn restore(bed: &Bed) {
    let refusal = output(&mut bed.snapctl(0, "restore app@first:/data --yes")).unwrap_err().to_string();
    assert_has(&refusal, "further mounts at /data/motd, /data/music");
    assert_has(&bed.run("versions app:/data --find song"), "/data/music/song");
    bed.run("restore app@first:/data/motd");
    bed.script("echo third >site/motd");
    update(bed, &format!("--compose site {HTTPD}"), 0);
    assert_eq!(get(bed, SITE, "/motd"), "third\n");
}

fn replace_the_project(bed: &Bed) {
    let wiki = "--compose wiki --image-archive compose-images/page-1.tar";
    assert_has(&update(bed, wiki, 2), "wiki would replace site");
    update(bed, &format!("--add {wiki}"), 0);
    assert_has(&update(bed, "--remove app", 0), "its data in /cache stays as the volume");
    update(bed, "--remove app --purge --yes", 0);
    assert_eq!(bed.run("exec app -- docker volume ls --quiet"), "");
}

#[test]
#[ignore = "needs the appliance, its test images and root; make test-compose SLICE=projects runs it"]
fn guest_keeps_its_data_through_mistaken_updates() {
    let bed = Bed::new();
    create(&bed);
    keep_the_library(&bed);
    restore(&bed);
    replace_the_project(&bed);
}
