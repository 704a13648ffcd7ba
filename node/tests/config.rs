//! Tests of the configuration file: the documented example, validation and editing.

#![expect(clippy::unwrap_used, reason = "test helpers fail by panicking")]

use std::path::Path;

use sustain_node::config::{
    Consent, EditError, ServiceConfig, ServiceSettings, add_service, give_secret, parse, remove_service, save,
};
use sustain_node::{Adoptable, adopt};

const EXAMPLE: &str = include_str!("../../docs/config.toml");
const PATH: &str = "/etc/sustain/config.toml";

fn error_of(text: &str) -> String {
    match parse(text, Path::new(PATH)) {
        Ok(_) => "accepted".to_owned(),
        Err(error) => sustain_base::error_chain(&error),
    }
}

#[test]
fn the_documented_example_is_valid_and_paths_are_relative_to_it() {
    let config = parse(EXAMPLE, Path::new(PATH)).unwrap();
    assert_eq!(config.own().unwrap().name, "attic");
    assert_eq!(config.store, Path::new("/etc/sustain/store"));
    let vm = config.services[0].vm.as_ref().unwrap();
    assert_eq!(vm.kernel.as_deref(), Some(Path::new("/etc/sustain/guest/vmlinuz")));
    assert_eq!(config.services[1].command.as_ref().unwrap().folder, Path::new("/etc/sustain/wiki"));
    assert_eq!(config.services[0].interval.as_millis(), 1_000);
}

#[test]
fn the_example_shows_the_defaults() {
    let config = parse(EXAMPLE, Path::new(PATH)).unwrap();
    assert_eq!(config.timing, sustain_failover::Timing::default());
    let removed = [
        "tolerance = ",
        "rebase-after = ",
        "rebase-delta-percent = ",
        "rebase-dead-percent = ",
        "keep-last = ",
        "keep-hourly = ",
        "keep-daily = ",
        "keep-weekly = ",
        "keep-monthly = ",
        "keep-yearly = ",
        "site-durability = ",
        "public = ",
        "client-addresses = \"real\"",
        "cpus = ",
        "accel = ",
        "type = ",
        "driver = \"qemu\"",
        "snapshot-timeout = ",
        "start-timeout = ",
    ];
    let keep = |line: &&str| !removed.iter().any(|key| line.starts_with(key));
    let shorter: String = EXAMPLE.lines().filter(keep).map(|line| format!("{line}\n")).collect();
    assert!(shorter.len() < EXAMPLE.len());
    let services = |text: &str| parse(text, Path::new(PATH)).unwrap().file_services();
    for (short, full) in services(&shorter).iter().zip(services(EXAMPLE)) {
        assert_eq!((&short.config, &short.hardware), (&full.config, &full.hardware));
        assert_eq!((short.difference_from(&full), short.is_public()), (None, full.is_public()));
    }
}

#[test]
fn the_newer_keys_are_read_and_their_errors_show_the_line() {
    let text = EXAMPLE
        .replace("# notify = [\"/usr/local/bin/", "notify = [\"./")
        .replace("# iso = ", "disk-size = \"1.5G\"\niso = ");
    let settings = parse(&text.replace("allow = []", "allow = [\"hooks\"]"), Path::new(PATH)).unwrap();
    assert_eq!(Path::new(&settings.notify[0]), Path::new("/etc/sustain/tell-the-operator"));
    assert_eq!(settings.allow, [Consent::Hooks].into());
    let machine = settings.file_services()[0].machine();
    assert_eq!(machine.iso.as_deref(), Some(Path::new("/etc/sustain/guest/installer.iso")));
    assert_eq!((machine.disk_bytes, machine.self_contained), (Some(3 << 29), true));
    let plain = parse(EXAMPLE, Path::new(PATH)).unwrap().file_services().remove(0);
    assert!(!plain.machine().self_contained);
    for (from, to) in [("allow = []", "allow = [\"all\"]"), ("firmware = \"bios\"", "firmware = \"efi\"")] {
        let message = error_of(&EXAMPLE.replacen(from, to, 1));
        assert!(message.contains("unknown variant") && message.contains(to), "{message}");
    }
}

#[test]
fn a_configuration_round_trips() {
    let config = parse(EXAMPLE, Path::new(PATH)).unwrap();
    let text = toml::to_string(&config).unwrap();
    // The keys that a service has beyond its main table are written by `add_service`.
    let again = parse(&text, Path::new(PATH)).unwrap();
    assert_eq!(again.services, config.services);
    assert_eq!(toml::to_string(&again).unwrap(), text);
}

#[test]
fn contradictions_and_unknown_keys_are_refused_by_name() {
    for (from, to, expected) in [
        ("cluster = ", "clutser = ", "unknown field `clutser`"),
        ("name = \"attic\"\n\n# The node's own", "name = \"barn\"\n\n# The node's own", "`barn`"),
        ("name = \"cellar\"", "name = \"attic\"", "same name"),
        ("bbbb\"", "bbb\"", "64"),
        ("192.0.2.2:7411", "192.0.2.1:7411", "same address"),
        ("first-server = \"attic\"", "first-server = \"moon\"", "`moon`"),
        ("interval = \"1s\"", "interval = \"1\"", "a duration like"),
        ("interval = \"1s\"", "interval = \"1ms\"", "under 100 ms"),
        ("memory = \"256MiB\"", "memory = \"0MiB\"", "a size like"),
        ("fresh-ms = 700", "fresh-ms = 1100", "fresh-ms"),
        ("guest-port = 8080", "guest-port = 0", "nonzero"),
        ("guest-port = 8080", "guest-port = 70000", "70000"),
        ("192.0.2.1:8081", "192.0.2.1:8080", "same listen address"),
        ("type = 1", "type = 4", "no type 4"),
        ("type = 1", "type = \"cannot\"", "one side would answer wrongly"),
        ("driver = \"qemu\"", "driver = \"command\"", "needs a table `command`"),
        ("driver = \"command\"", "driver = \"qemu\"", "`wiki`: the driver `qemu` needs a table `vm`"),
        ("driver = \"qemu\"", "driver = \"docker\"", "unknown variant `docker`"),
        ("kernel = \"guest/vmlinuz\"", "", "neither"),
        ("kernel = \"guest/vmlinuz\"", "disk = \"a.qcow2\"", "initramfs and kernel-args"),
        ("# disk = ", "dsik = ", "unknown field `dsik`"),
        ("folder = \"wiki\"", "", "missing field `folder`"),
    ] {
        assert!(EXAMPLE.contains(from), "{from}");
        let message = error_of(&EXAMPLE.replacen(from, to, 1));
        assert!(message.contains(expected), "{to}: {message}");
    }
    assert!(error_of("cluster").contains("not a valid node configuration"));
}

#[test]
fn forwards_may_share_a_guest_port_and_are_bounded() {
    let forward = |listen: u16, guest: u16| {
        format!("[[services.forwards]]\nlisten = \"192.0.2.1:{listen}\"\nguest-port = {guest}\n\n")
    };
    let with = |more: &str| EXAMPLE.replacen("[services.vm]", &format!("{more}[services.vm]"), 1);
    let config = parse(&with(&forward(25, 25)), Path::new(PATH)).unwrap();
    assert_eq!(config.services[0].forwards.len(), 2);
    let shared = parse(&with(&forward(25, 8080)), Path::new(PATH)).unwrap();
    assert_eq!(shared.services[0].forwards[0].guest_port, shared.services[0].forwards[1].guest_port);
    let many: String = (1..=128).map(|port| forward(1000 + port, port)).collect();
    assert!(error_of(&with(&many)).contains("129 forwards"));
}

#[test]
fn a_vm_may_boot_from_its_disk_alone() {
    let keep = |line: &&str| {
        !["kernel = ", "initramfs = ", "kernel-args = "].iter().any(|key| line.starts_with(key))
    };
    let text: String = EXAMPLE.lines().filter(keep).map(|line| format!("{line}\n")).collect();
    let config = parse(&text.replacen("# disk = ", "disk = ", 1), Path::new(PATH)).unwrap();
    let vm = config.services[0].vm.as_ref().unwrap();
    assert_eq!(vm.disk.as_deref(), Some(Path::new("/etc/sustain/guest/disk.qcow2")));
}

/// The second service of the example, under another name and with another port.
fn another() -> ServiceConfig {
    let mut service = parse(EXAMPLE, Path::new(PATH)).unwrap().services.remove(1);
    service.name = "blog".parse().unwrap();
    service.forwards[0].listen = "192.0.2.1:9000".parse().unwrap();
    service
}

#[test]
fn a_service_is_added_and_removed_and_every_comment_stays() {
    let path = Path::new(PATH);
    let added = append(EXAMPLE, path, &another()).unwrap();
    assert!(added.starts_with(EXAMPLE), "the existing text is unchanged");
    let config = parse(&added, path).unwrap();
    assert_eq!(config.services.len(), 3);
    assert_eq!(config.services[2], another());
    assert!(added.contains("\n[[services]]\nname = \"blog\"\n"), "{added}");
    assert!(added.contains("\n[[services.forwards]]\n"), "{added}");
    let removed = remove_service(&added, path, &another().name).unwrap();
    assert_eq!(removed.trim_end(), EXAMPLE.trim_end());

    // Add to a file without services, in both ways that it can be written.
    let mut empty = parse(EXAMPLE, path).unwrap();
    empty.services.clear();
    let text = toml::to_string(&empty).unwrap();
    for text in [text.clone(), format!("services = []\n{text}")] {
        let added = append(&text, path, &another()).unwrap();
        assert!(added.starts_with(text.trim_start_matches("services = []\n")), "it comes last:\n{added}");
        assert_eq!(parse(&added, path).unwrap().services, [another()]);
        assert!(
            parse(&remove_service(&added, path, &another().name).unwrap(), path).unwrap().services.is_empty()
        );
    }
}

#[test]
fn a_change_that_would_break_the_file_is_refused() {
    let path = Path::new(PATH);
    let mut service = another();
    service.name = "wiki".parse().unwrap();
    let error = append(EXAMPLE, path, &service).unwrap_err();
    assert!(matches!(error, EditError::Exists { .. }), "{error}");
    let mut service = another();
    service.forwards[0].listen = "192.0.2.1:8080".parse().unwrap();
    let error = append(EXAMPLE, path, &service).unwrap_err();
    assert!(sustain_base::error_chain(&error).contains("same listen address"));
    let error = remove_service(EXAMPLE, path, &"blog".parse().unwrap()).unwrap_err();
    assert!(matches!(error, EditError::Absent { .. }), "{error}");
    assert!(matches!(append("cluster", path, &another()), Err(EditError::Before { .. })));
}

#[test]
fn a_file_is_replaced_atomically_and_keeps_its_mode() {
    use std::os::unix::fs::PermissionsExt;
    let folder = tempfile::tempdir().unwrap();
    let (path, link) = (folder.path().join("config.toml"), folder.path().join("link"));
    std::fs::write(&path, "old").unwrap();
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o640)).unwrap();
    std::os::unix::fs::symlink(&path, &link).unwrap();
    save(&link, "new").unwrap();
    assert_eq!(std::fs::read_to_string(&path).unwrap(), "new");
    assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o640);
    assert!(std::fs::symlink_metadata(&link).unwrap().is_symlink());
    assert_eq!(std::fs::read_dir(folder.path()).unwrap().count(), 2, "no temporary file remains");
    assert!(save(&folder.path().join("missing"), "new").is_err());
}

#[test]
fn setting_a_secret_file_changes_nothing_else() {
    let path = Path::new(PATH);
    let wiki = sustain_proto::ServiceName::new("wiki").unwrap();
    let text = give_secret(EXAMPLE, path, &wiki, "wiki.secret").unwrap();
    let config = parse(&text, path).unwrap();
    assert_eq!(config.services[1].secret_file.as_deref(), Some(Path::new("/etc/sustain/wiki.secret")));
    let without: String = text
        .lines()
        .filter(|line| !line.starts_with("secret-file = \"wiki"))
        .map(|line| format!("{line}\n"))
        .collect();
    assert_eq!(without, EXAMPLE);
    let unknown = sustain_proto::ServiceName::new("nobody").unwrap();
    assert!(matches!(give_secret(EXAMPLE, path, &unknown, "x"), Err(EditError::Absent { .. })));
}

#[test]
fn invalid_dns_records_are_named() {
    let long = format!("text = \"{}", "x".repeat(9_000));
    for (from, to, expected) in [
        ("host = \"counter\"", "host = \"mx.example.org.\"", "accepted"),
        ("host = \"counter\"", "host = \".\"", "accepted"),
        ("host = \"counter\"", "host = \"192.0.2.1\"", "host `192.0.2.1` is not a host name"),
        ("host = \"counter\"", "host = \"\"", "host `` is not a host name"),
        ("name = \"_dmarc\"", "name = \"_dmarc.Home.example\"", "not a name relative to the zone"),
        ("name = \"_dmarc\"", "name = \"*\"", "not a name relative to the zone"),
        ("preference = 10", "preference = 65536", "expected u16"),
        ("preference = 10", "priority = 10", "unknown field `priority`"),
        ("text = \"", &long, "exceed 8192 bytes"),
        ("zone = \"home.example\"", "zone = \"home example\"", "is not a domain name"),
    ] {
        let error = error_of(&EXAMPLE.replace(from, to));
        assert!(EXAMPLE.contains(from) && error.contains(expected), "{from}: {error}");
    }
}

/// The first service of the example, after one replacement in its text.
fn service_with(from: &str, to: &str) -> ServiceSettings {
    assert!(EXAMPLE.contains(from));
    parse(&EXAMPLE.replacen(from, to, 1), Path::new(PATH)).unwrap().file_services().remove(0)
}

/// Regression: the offer lacked the key, so the new standby differed from its primary.
#[test]
fn a_joining_node_adopts_site_durability() {
    let service = service_with("site-durability = true", "site-durability = false");
    let joining = parse(EXAMPLE, Path::new(PATH)).unwrap().nodes.remove(1);
    let offer = (&service).into();
    let mut adopted = ServiceSettings::from(adopt(&offer, &joining).service.unwrap());
    adopted.options = Adoptable::options(&offer, &joining);
    assert_eq!(adopted.difference_from(&service), None);
}

/// Regression: nodes with different rules could prefer different winners, and nothing reported that.
#[test]
fn nodes_compare_their_election_rules() {
    let newest = service_with("election = \"priority\"", "election = \"newest\"");
    let default = service_with("election = \"priority\"", "");
    assert_eq!(newest.difference_from(&default).as_deref(), Some("election newest instead of priority"));
}

fn append(text: &str, path: &Path, service: &ServiceConfig) -> Result<String, EditError> {
    add_service(text, path, &service.clone().into(), &[]).map(|(text, _)| text)
}
