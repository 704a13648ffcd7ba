//! The return of a real guest's writes whose loss an operator has accepted. `voters::degraded` has the other cases.

use sustain_testkit::host::tool;
use sustain_testkit::process::output;

use crate::counter::{Counter, SERVICE, SYNC, TIMEOUT, empty_file_system};
use crate::layouts::two_pcs_and_a_witness;

const FRESH: usize = 0;
const STALE: usize = 1;

/// The conflict's snapshot is built from a log, and has the only copy of the guest's devices, memory and disk.
#[test]
#[ignore = "make test-sync runs it"]
fn guest_resumes_from_the_conflict_that_a_returning_log_becomes() {
    let image = empty_file_system();
    let options = [&SYNC[..], &["--interval", "1h", "--disk", image.path().to_str().unwrap()]].concat();
    let mut counter = Counter::create(two_pcs_and_a_witness(), 2 * TIMEOUT, &options);
    counter.wait_until_both_pcs_are_safe();
    assert_eq!(counter.primary(), FRESH);
    counter.kill(STALE);
    // The stale PC misses more than the witness keeps.
    let before = counter.service(FRESH)["running_seq"].as_u64();
    counter.shell("for n in $(seq 20); do dd if=/dev/urandom of=/tmp/$n bs=1M count=1; done");
    counter.until("a snapshot", || (counter.service(FRESH)["running_seq"].as_u64() > before).then_some(()));
    counter.shell("echo last > /data/note; sync");
    let told = counter.read("/count");

    counter.kill(FRESH);
    counter.restart(STALE);
    let accept = ["service", "take-over", SERVICE, "--accept-data-loss", "--yes"];
    counter.until("the takeover", || counter.at(STALE, &accept));
    assert_eq!(counter.read("/peek").0, 0);

    counter.restart(FRESH);
    let exported = counter.directory().join("returned.raw");
    let snapshot = counter.until("a conflict with the last write", || {
        let snapshot = counter.service(STALE)["conflicts"][0]["snapshot"].as_str()?.to_owned();
        // An earlier attempt may have left the file.
        let _ = std::fs::remove_file(&exported);
        counter
            .at(STALE, &["export", &format!("{SERVICE}@{snapshot}"), "--to", exported.to_str().unwrap()])?;
        output(tool("e2fsck").args(["-y", "-E", "journal_only"]).arg(&exported)).unwrap();
        let note = output(tool("debugfs").args(["-R", "cat /note"]).arg(&exported)).unwrap();
        (note == "last\n").then_some(snapshot)
    });
    counter.run(&["resolve", SERVICE, "--keep", &snapshot]);
    assert_eq!(counter.read("/peek"), told);
    counter.wait_until_both_pcs_are_safe();
}
