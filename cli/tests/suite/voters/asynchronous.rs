//! An asynchronous service continues from its newest data, or waits for it.

use std::time::Duration;

use rustix::process::Signal;

use super::on_pcs;
use crate::counter::Counter;
use crate::fake_vm::{self, Handicap};

const ASYNC: [&str; 2] = ["--durability", "async"];

/// Ample for a takeover on the fake VM.
const PATIENCE: Duration = Duration::from_secs(60);

fn shut_down(counter: &mut Counter, node: usize) {
    counter.signal(node, Signal::TERM);
    let mut process = counter.nodes[node].take().unwrap();
    // Waiting would close standard input, which kills a node of the fake VM.
    let _input = process.stdin.take();
    process.wait().unwrap();
}

#[test]
fn memory_that_no_standby_can_resume_leads_to_a_boot_of_the_newest_disk() {
    let mut counter = on_pcs(3, &ASYNC);
    counter.write_to_disk(2);
    counter.wait_for_durability(0);
    for node in [1, 2] {
        fake_vm::set_handicap(&counter.config(node), Some(Handicap::OldCpu));
    }
    counter.kill(0);
    let numbers = counter.wait_up_to(PATIENCE, "a boot", || fake_vm::ask(counter.entry(1), "list").ok());
    assert_eq!(numbers, "2 ok");
}

#[test]
fn a_guest_syncs_before_a_shutdown_leaves_it_to_a_standby_that_must_boot_it() {
    let mut counter = on_pcs(2, &ASYNC);
    fake_vm::set_handicap(&counter.config(1), Some(Handicap::OldCpu));
    counter.wait_for_durability(0);
    assert_eq!(counter.tell("cache 3 0"), "ok");
    shut_down(&mut counter, 0);
    assert_eq!(counter.tell("list"), "3 ok");
}

#[test]
fn a_pc_that_has_shut_down_first_resumes_its_older_state_only_on_an_order() {
    let mut counter = on_pcs(3, &ASYNC);
    counter.write_to_disk(2);
    counter.wait_for_durability(0);
    shut_down(&mut counter, 1);
    // This PC is not on the UPS, and so has no record that the primary has outlived it.
    counter.kill(2);
    counter.write_to_disk(4);
    shut_down(&mut counter, 0);
    counter.restart(1);
    counter.restart(2);

    let advice = counter.wait_up_to(PATIENCE, "the advice", || {
        let command = counter.verdict(1)["findings"][0]["command"].as_str()?.to_owned();
        command.contains("take-over").then_some(command)
    });
    assert!(counter.service(1)["problem"]["what"].as_str().unwrap().contains("node-1 still ran the service"));
    let words: Vec<&str> = advice.split(' ').skip(1).chain(["--yes"]).collect();
    counter.run(&words);
    assert_eq!(counter.tell("list"), "2 ok");
}
