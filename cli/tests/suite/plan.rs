//! `snapctl plan`: capacity estimates for a given cluster.

use crate::support::snapctl;
use crate::usage::fails;

fn plan(arguments: &[&str]) -> String {
    let output = snapctl().arg("plan").args(arguments).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn a_plan_estimates_storage_traffic_and_survival() {
    let small = ["--nodes", "30", "--changes", "5"];
    let reported = plan(&[&small[..], &["--data", "12GiB"]].concat());
    assert!(reported.contains("any 6 of 24") && reported.contains("0.167 (2.0 GiB)"), "{reported}");
    let json: serde_json::Value = serde_json::from_str(&plan(&[&small[..], &["--json"]].concat())).unwrap();
    assert_eq!((json["needed"].as_u64(), json["coded"]["survived"][0].as_f64()), (Some(6), Some(1.0)));
    assert!(json["copies"]["stored"].as_f64() > json["coded"]["stored"].as_f64());
    let reported = plan(&["--nodes", "5"]);
    assert!(reported.contains("copies on all"), "{reported}");
    assert!(fails(&["plan", "--nodes", "1"], 2).contains("2..=1000"));
    assert!(fails(&["plan", "--nodes", "3", "--tolerate", "3"], 2).contains("at least one node must remain"));
}

#[test]
fn a_plan_estimates_the_gather_time() {
    let lines = ["--changes", "1", "--data", "100MiB", "--upload", "4MiB", "--download", "10MiB"];
    let reported = plan(&[&lines[..], &["--nodes", "30", "--json"]].concat());
    let gather_ms =
        serde_json::from_str::<serde_json::Value>(&reported).unwrap()["gather_ms"].as_u64().unwrap();
    assert!((10_000..13_000).contains(&gather_ms), "the download takes 10 s: {gather_ms} ms");
    assert!(plan(&[&lines[..], &["--nodes", "30"]].concat()).contains("gathers all data in 1"));
    assert!(plan(&[&lines[..], &["--nodes", "5"]].concat()).contains("no gather time"));
    assert!(fails(&["plan", "--nodes", "30", "--upload", "4MiB"], 2).contains("--data"));
    assert!(fails(&["plan", "--nodes", "30", "--data", "1GiB", "--upload", "1"], 2).contains("or more"));
}
