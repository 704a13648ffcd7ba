//! The hot standby.

use std::fs;
use std::time::{Duration, Instant};

use crate::counter::load::Load;
use crate::counter::{Counter, SERVICE, TIMEOUT};

/// The longest wait for an acknowledgement since then.
fn outage(load: &Load, since: Instant) -> Option<Duration> {
    let times = (0..).map(|step| since + step * Duration::from_millis(5));
    times.map_while(|at| Some(load.first_answer(at)? - at)).max()
}

impl Counter {
    /// Waits until the primary reports exactly one hot standby.
    fn hot_standby(&self) -> usize {
        self.until("one hot standby", || {
            let standbys = self.service(self.primary())["standbys"].take();
            let hot: Vec<_> = standbys.as_array()?.iter().filter(|one| one["hot"] == true).collect();
            let [one] = hot[..] else { return None };
            self.live().into_iter().find(|node| one["node"] == format!("node-{}", node + 1))
        })
    }

    fn expect_in_log(&self, node: usize, line: &str) {
        let log = fs::read_to_string(self.config(node).with_file_name("log")).unwrap();
        assert!(log.contains(line), "node-{} has not logged {line:?}\n{}", node + 1, self.logs());
    }
}

#[test]
#[ignore = "make test-sync runs it"]
fn guest_moves_and_fails_over_to_memory_that_is_loaded() {
    const USED: &str = "the takeover uses the hot standby's memory";
    let mut counter = Counter::with_disk(&[]);
    counter.wait_for_voters(3);
    let load = counter.load(&[0, 1, 2]);
    let (first, hot) = (counter.primary(), counter.hot_standby());
    let cold = 3 - first - hot;
    let started = Instant::now();
    counter.run(&["move", SERVICE, &format!("node-{}", cold + 1)]);
    counter.expect_service(&load, &[0, 1, 2]);
    assert_eq!(counter.primary(), cold);
    counter.expect_in_log(first, "the last checkpoint is committed");
    counter.expect_in_log(cold, USED);
    assert!(outage(&load, started).is_some_and(|outage| outage < TIMEOUT / 4));

    counter.wait_for_voters(3);
    counter.hot_standby();
    let started = Instant::now();
    counter.kill_primary();
    counter.expect_service(&load, &counter.live());
    counter.expect_in_log(counter.primary(), USED);
    assert!(outage(&load, started).is_some_and(|outage| outage < TIMEOUT / 4));
}
