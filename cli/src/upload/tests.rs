//! Tests of what an archive keeps, and of what it names as left out.

use std::io::Read;
use std::process::Command;

use super::*;
use crate::host::QUERY_TIMEOUT;
use crate::interrupt::Interrupt;
use crate::output::Output;

fn host_with(script: &str) -> Host {
    let host = Host::new(Interrupt::default(), Output::new(true)).unwrap();
    shell(&host, &format!("mkdir -p data/inner; echo x >data/file; echo y >data/inner/--help; {script}"));
    host
}

fn shell(host: &Host, script: &str) -> String {
    host.run(Command::new("sh").current_dir(host.path("")).args(["-ec", script]), QUERY_TIMEOUT, script)
        .unwrap()
        .data
}

fn pack(host: &Host, format: Format) -> Parcel {
    Parcel::pack(host, Tree::of(&host.path("data")).unwrap(), format, true, None).unwrap()
}

fn archive(host: &Host, format: Format) -> Vec<u8> {
    let mut bytes = Vec::new();
    pack(host, format).watched().open(host).unwrap().read_to_end(&mut bytes).unwrap();
    bytes
}

#[test]
fn an_unchanged_mount_keeps_the_archive_of_earlier_releases() {
    let host = host_with(
        r"cd data; printf '.\0./file\0./inner\0./inner/--help' |
        tar --create --format=gnu --numeric-owner --no-recursion --null --file ../released --files-from -",
    );
    assert!(archive(&host, Format::WholeSeconds) == std::fs::read(host.path("released")).unwrap());
}

#[test]
fn holes_take_no_room_and_each_run_makes_the_same_archive() {
    let host = host_with("truncate -s 40M data/hole; echo x >>data/hole; ln data/hole data/same");
    for format in [Format::Exact, Format::WholeSeconds, Format::WithoutAttributes] {
        assert!(pack(&host, format).size().bytes < 1 << 20 && pack(&host, format).omissions().is_empty());
        assert!(archive(&host, format) == archive(&host, format));
    }
    assert!(
        pack(&host, Format::Basic("BusyBox")).omissions()[0].contains("holes are left out, because BusyBox")
    );
}

#[test]
fn a_socket_is_named_and_an_excluded_directory_is_left_out() {
    let host = host_with("mkfifo data/pipe");
    std::os::unix::net::UnixListener::bind(host.path("data/socket")).unwrap();
    let mut tree = Tree::of(&host.path("data")).unwrap();
    tree.excluded.push(tree.directory.join("inner"));
    let parcel = Parcel::pack(&host, tree, Format::Exact, true, None).unwrap();
    assert!(parcel.omissions()[0].ends_with("socket: sockets are left out"));
    let mut sent = std::fs::File::create(host.path("sent")).unwrap();
    std::io::copy(&mut parcel.stream.open(&host).unwrap(), &mut sent).unwrap();
    assert_eq!(shell(&host, "tar -tf sent"), "./\n./file\n./pipe\n");
}
