//! The `notify` program of running nodes.

use serde_json::Value;
use sustain_testkit::host::{Need, lacks};

use super::edit_config;
use crate::cluster::{Cluster, get_text};
use crate::command_failover::{add_to, example};
use crate::marks::{enable_http, http_of};
use crate::support::{Bench, PROGRAM};

/// Appends a line with its environment and its input to a file. It then fails on the last node.
const NOTIFY: &str = r#"
echo "$SUSTAIN_EVENT $SUSTAIN_NODE $SUSTAIN_SERVICE $SUSTAIN_PRIMARY $SUSTAIN_REPORTER|$SUSTAIN_MESSAGE|$(cat)" >> "$1"
[ "$SUSTAIN_NODE" != node-3 ] || { echo "no mail server" >&2; exit 1; }
"#;

fn record_notifications(cluster: &Cluster, node: u8) {
    let file = cluster.config(node.into()).with_file_name("notified").display().to_string();
    let notify = toml::Value::from(vec!["sh", "-c", NOTIFY, "sh", &file]);
    edit_config(cluster, node.into(), |text| format!("notify = {notify}\n{text}"));
}

/// The variables and the input of a node's complete notifications.
fn received(cluster: &Cluster, node: usize) -> Vec<(String, Value)> {
    let text = std::fs::read_to_string(cluster.config(node).with_file_name("notified")).unwrap_or_default();
    let parse = |line: &str| {
        let [variables, message, input] = line.splitn(3, '|').collect::<Vec<_>>()[..] else {
            panic!("{line}")
        };
        let input: Value = serde_json::from_str(input).unwrap();
        assert_eq!(input["message"], message);
        (variables.to_owned(), input)
    };
    text.split_inclusive('\n').filter(|line| line.ends_with('\n')).map(parse).collect()
}

#[test]
fn a_partition_notifies_of_failover_lost_protection_conflict_and_recovery() {
    if lacks(Need::NetworkNamespaces) {
        return;
    }
    let bench = Bench::new();
    let mut cluster = Cluster::planned_in_network(&std::env::temp_dir(), 3).unwrap();
    add_to(&cluster, PROGRAM.as_ref(), &example(&bench), &[]);
    enable_http(&cluster);
    for node in 0..3 {
        record_notifications(&cluster, node);
        cluster.spawn(node);
    }
    assert_eq!(cluster.server(None), 0);
    // A node reports a loss promptly only once it has sampled the service protected.
    for node in 0..3 {
        let is_safe = |got: &str| got.contains(r#""safety":"safe","headline""#);
        let get = || cluster.network().at(node, || get_text(http_of(&cluster, node), "/page/data"));
        cluster.wait("protection", || get().filter(|got| is_safe(got)));
        assert_eq!(received(&cluster, node.into()), [], "a clean start must be silent");
    }
    let expect = |cluster: &Cluster, node, event: &str| {
        cluster.wait(event, || received(cluster, node).into_iter().find(|(_, input)| input["event"] == event))
    };

    // Both standbys must lose the primary at the same moment. One that heard it later would report a shorter outage.
    cluster.network().set_link(0, false);
    cluster.network_mut().partition(&[&[0], &[1, 2]]);
    cluster.network().set_link(0, true);
    let (variables, failover) = expect(&cluster, 1, "failover");
    assert_eq!(variables, "failover node-2 counter node-2 1");
    assert_eq!((&failover["previous_primary"], &failover["cluster"]), (&"node-1".into(), &"test".into()));
    assert!(failover["outage_ms"].as_u64().unwrap() >= 1_200, "{failover}");
    assert_eq!(expect(&cluster, 2, "failover").0, "failover node-3 counter node-2 0");
    for node in [0, 1] {
        cluster.wait("a write", || cluster.network().at(node, || cluster.ask(node, "/count")));
    }
    for (node, reachable) in [(0, "none is reachable"), (1, "only 1 is reachable")] {
        let (_, lost) = expect(&cluster, node, "protection-lost");
        assert!(
            lost["is_reporter"] == true && lost["message"].as_str().unwrap().contains(reachable),
            "{lost}"
        );
    }

    cluster.network_mut().heal();
    for node in 0..3 {
        let (_, conflict) = expect(&cluster, node, "conflict");
        assert!(conflict["findings"].to_string().contains("snapctl resolve counter --keep"), "{conflict}");
        expect(&cluster, node, "protection-restored");
    }
    let log = cluster.log(2);
    assert!(log.contains("failed for `failover`: exit status: 1; stderr: no mail server"), "{log}");
}

#[test]
fn a_witness_says_when_both_pcs_are_gone_and_when_one_is_back() {
    let mut cluster = Cluster::start(2, &[]);
    let witness = cluster.join_node(0, &["--witness"]);
    record_notifications(&cluster, witness);
    cluster.spawn(witness);
    cluster.wait_for_peers(witness.into());
    // It reports promptly only once it has sampled a reachable PC.
    cluster.kill(0);
    cluster.wait_for_peers(witness.into());
    cluster.kill(1);

    let nth = |cluster: &Cluster, number: usize| {
        cluster.wait("a notification", || received(cluster, witness.into()).into_iter().nth(number))
    };
    let (variables, alone) = nth(&cluster, 0);
    assert_eq!(variables, "alone node-3   1");
    assert!(
        alone["message"].as_str().unwrap().starts_with("node-3 cannot reach node-1 and node-2."),
        "{alone}"
    );
    cluster.spawn(1);
    let (variables, reconnected) = nth(&cluster, 1);
    assert_eq!(variables, "reconnected node-3   1");
    assert_eq!(reconnected["message"], "node-3 reaches node-2 again.");
}
