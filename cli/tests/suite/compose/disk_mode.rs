//! A Compose application in disk mode, whose Redis syncs each write. `make test-compose SLICE=disk` runs it.

use serde_json::json;

use super::bed::Bed;
use super::writer::Writer;
use super::{PROJECT, Running, SITE, assert_has, create, get, idle_gb_day};

fn update(bed: &Bed, webdis_tag: u32, exit_code: i32) -> String {
    bed.write_env(webdis_tag, SITE);
    Running::start(bed, bed.standby(), &format!("service update app {PROJECT}")).finish(bed, exit_code)
}

#[test]
#[ignore = "needs the appliance, its test images and root; make test-compose SLICE=disk runs it"]
fn guest_in_disk_mode_survives_the_nemesis() {
    let mut bed = Bed::new();
    bed.write_env(1, SITE);
    bed.log_in();
    bed.script(
        "echo 'appendfsync always' >>project/redis/redis.conf
        sed -i 's/interval: 30s/interval: 5s/; s/retries: 2/retries: 5/' project/compose.yaml",
    );
    create(&bed, &format!("{PROJECT} --durability disk"));
    bed.wait_until_protected();
    let gb_day = idle_gb_day(&bed);
    println!("idle: {gb_day} GB a day");

    let writer = Writer::start(&bed);
    assert_eq!(writer.lost(&bed), 0);
    update(&bed, 2, 0);
    // The update must be on the disk when its command returns.
    writer.take_longest_gap();
    bed.kill(bed.primary());
    assert_eq!(writer.lost(&bed), 0);
    let kill_gap_ms = writer.take_longest_gap().as_millis();
    assert_eq!(bed.run("exec app -c api -- cat /version").trim(), "2");
    println!("killed: {kill_gap_ms} ms");

    bed.wait_until_protected();
    // This version empties the database before it fails.
    let printed = update(&bed, 3, 1);
    assert_has(&printed, "flushed: +OK");
    assert_has(&printed, "the update was undone");
    let lost = writer.lost(&bed);
    assert_eq!(bed.run("exec app -c api -- cat /version").trim(), "2");
    assert_eq!(get(&bed, SITE, "/"), "first\n");
    let report = json!({
        "idle_gb_day": gb_day,
        "kill_gap_ms": kill_gap_ms,
        "acknowledged": writer.count(),
        "acknowledged_lost": lost,
    });
    writer.stop();
    println!("{report}");
    assert!(lost == 0 && gb_day <= 1.0);
}
