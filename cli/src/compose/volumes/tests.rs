//! Tests of the sources of volumes.

use std::fs::{self, File};
use std::io::Read;
use std::process::Command;

use super::*;
use crate::host::QUERY_TIMEOUT;
use crate::interrupt::Interrupt;
use crate::output::Output;

fn host_with(script: &str) -> Host {
    let host = Host::new(Interrupt::default(), Output::new(true)).unwrap();
    shell(&host, &format!("mkdir data; seq 30000 >data/table; {script}"));
    host
}

fn shell(host: &Host, script: &str) {
    let mut shell = Command::new("sh");
    host.run(shell.current_dir(host.path("")).args(["-ec", script]), QUERY_TIMEOUT, script).unwrap();
}

fn opened(host: &Host, source: &str, selected: Option<&str>) -> Result<Import, Failure> {
    open(host, &host.path(source), "db", selected.map(Path::new), &Room::of_partition(1 << 20))
}

#[test]
fn a_directory_and_its_archives_arrive_whole() {
    let host = host_with(
        "truncate -s 20M data/hole; echo x >>data/hole; ln data/table data/hard; ln -s é data/link
        tar -SC data -cf a.tar .; gzip -k a.tar",
    );
    for source in ["data", "a.tar", "a.tar.gz"] {
        let stream = opened(&host, source, None).unwrap().stream;
        let mut sent = File::create(host.path("sent")).unwrap();
        assert_eq!(std::io::copy(&mut stream.open(&host).unwrap(), &mut sent).unwrap(), stream.bytes);
        shell(&host, "rm -rf out; mkdir out; tar -C out -xf sent; diff -r --no-dereference data out");
        let import = opened(&host, source, None).unwrap();
        assert!(import.warnings.is_empty() && import.has_owner, "{:?}", import.warnings);
        assert!(Room::of_partition(100_000).take(import.size).is_err());
    }
}

#[test]
fn a_source_that_changes_never_sends_its_end() {
    for change in ["seq 90000 >data/table", "rm data/table", "sleep 0.1; seq 30000 | tac >data/table"] {
        let host = host_with("");
        let stream = opened(&host, "data", None).unwrap().stream;
        shell(&host, change);
        let mut sent = Vec::new();
        stream.open(&host).unwrap().read_to_end(&mut sent).unwrap_err();
        assert!((sent.len() as u64) < stream.bytes, "{change}");
    }
}

#[test]
fn a_directory_in_use_is_refused() {
    let host = host_with("");
    let table = fs::OpenOptions::new().append(true).open(host.path("data/table")).unwrap();
    let mut writer = Command::new("sleep").arg("600").stdout(table).spawn().unwrap();
    let outcome = opened(&host, "data", None);
    writer.kill().unwrap();
    writer.wait().unwrap();
    assert!(outcome.is_err_and(|failure| failure.exit_code == exit::BUSY));
}

#[test]
fn a_truncated_archive_is_refused_and_a_wrapped_one_is_named() {
    let host =
        host_with("tar -cf a.tar data; head -c 512 a.tar >cut; gzip <a.tar | head -c 999 >cut.gz; : >empty");
    for source in ["cut", "cut.gz", "empty", "data/table"] {
        assert!(opened(&host, source, None).is_err(), "{source}");
    }
    assert!(opened(&host, "a.tar", None).unwrap().warnings[0].contains("under data/"));
    shell(&host, "mkdir shop_db; mv data shop_db/_data");
    assert!(opened(&host, "shop_db", None).unwrap().warnings[0].contains("under _data/"));
}

#[test]
fn a_directory_below_the_top_is_named_and_can_be_selected() {
    let host = host_with(
        "mkdir -p 'old/a b'; mv data 'old/a b/x'; ln -s ../c/d 'old/a b/x/link'
        tar -C old -cf dotted.tar .; tar -C old -czf bare.tgz 'a b/x/table' 'a b/x/link'",
    );
    for (source, has_owner) in [("old", true), ("dotted.tar", true), ("bare.tgz", false)] {
        let advice = opened(&host, source, None).unwrap().warnings.concat();
        // The manual imports a volume as the first two, and the advice would then hide its data.
        assert_eq!(advice.contains("db=a b/x`"), source == "bare.tgz", "{source}");
        let import = opened(&host, source, Some("a b/x")).unwrap();
        assert!(import.warnings.is_empty() && import.has_owner == has_owner, "{source}");
        assert!(opened(&host, source, Some("")).unwrap().warnings.is_empty());
        for missing in ["a b/y", "a b/x/table"] {
            assert!(opened(&host, source, Some(missing)).is_err(), "{source}: {missing}");
        }
    }
}

#[test]
fn a_member_outside_the_volume_is_refused() {
    let host = host_with("tar -C data -Pcf a.tar ../data/table");
    assert!(opened(&host, "a.tar", None).is_err_and(|failure| failure.error.contains("outside")));
}
