//! Tests of the translation, on models in the form that `compose config` prints.

use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use serde_json::json;

use super::*;

pub(in crate::compose) fn translated_in(model: &Value, directory: &str, network: Network) -> Translation {
    let surroundings = Surroundings {
        directory: Path::new(directory),
        files: Path::new(PROJECT_FILES),
        variables: &json!({ "TOKEN": "a$$b" }),
        network,
        aliases: &BTreeMap::new(),
        lent: &Lent::default(),
    };
    translate(model.as_object().unwrap().clone(), surroundings)
}

fn translated(model: &Value) -> Translation {
    translated_in(model, "/home/me/app", Network::Gateway)
}

fn bind(source: &str) -> Value {
    json!({ "type": "bind", "source": source, "bind": { "create_host_path": true } })
}

fn example() -> Value {
    json!({
        "services": {
            "web": {
                "image": "web", "profiles": ["a"], "cap_add": ["NET_ADMIN"], "networks": { "front": null },
                "devices": [{ "source": "/dev/net/tun" }],
                "secrets": [{ "source": "key" }, { "source": "token" }],
                "volumes": [bind("/home/me/app/a$$b"), bind("/home/me/application"), bind("/var/run/docker.sock")],
                "ports": [
                    { "target": 80, "published": "8080", "host_ip": "0.0.0.0" },
                    { "target": 80, "published": "8080", "host_ip": "::" },
                    { "target": 53, "published": "53-60", "host_ip": "127.0.0.1", "protocol": "udp" },
                    { "target": 9 },
                ],
            },
            "db": { "image": "db", "networks": { "back": null } },
            "job": {
                "build": { "context": "/a", "args": { "A": "b" }, "secrets": [{ "source": "key" }] },
                "cpuset": "0-1", "scale": 2, "healthcheck": { "interval": "1s" },
            },
        },
        "networks": { "front": {}, "back": {} },
        "volumes": { "data": {}, "bound": { "driver_opts": { "o": "bind", "device": "/srv/a" } } },
        "secrets": { "key": { "file": "/home/me/app/key" }, "token": { "environment": "TOKEN" } },
    })
}

#[test]
fn addresses_move_to_the_nodes() {
    let result = translated(&example());
    let ports =
        Vec::from_iter(result.ports.iter().map(|it| format!("{}:{} {}", it.address, it.port, it.is_udp)));
    assert_eq!(ports, ["0.0.0.0:8080 false", "127.0.0.1:53 true"]);
    let expected = json!([
        { "target": 80, "published": "8080" },
        { "target": 53, "published": "53", "protocol": "udp" },
    ]);
    assert_eq!(result.model["services"]["web"]["ports"], expected);
    assert_eq!(result.model["networks"], json!({ "front": { "enable_ipv6": true }, "back": {} }));
    assert_eq!(result.warnings, ["services.web: port 9 is not forwarded, because it names no host port"]);
}

#[test]
fn paths_and_secrets_move_to_the_guest() {
    let result = translated(&example());
    assert_eq!(result.obstacles, [""; 0]);
    let web = &result.model["services"]["web"];
    let sources =
        ["/data/files/project/a$$b", "/data/files/host/home/me/application", "/var/run/docker.sock"];
    assert_eq!(web["volumes"], json!(sources.map(bind)));
    assert!(web["profiles"].is_null() && web["cap_add"].is_array());
    assert_eq!(result.mounts[Path::new("/data/files/project/a$b")].source, Path::new("/home/me/app/a$b"));
    assert!(result.mounts[Path::new("/data/files/project/key")].is_required);
    assert_eq!(result.services["web"].paths.len(), 3);
    assert_eq!(result.model["volumes"]["bound"]["driver_opts"]["device"], "/data/files/host/srv/a");
    assert_eq!(Vec::from_iter(result.volumes.keys()), ["data"]);
    assert_eq!(result.secrets["SUSTAIN_SECRET_0"], "a$b");
    assert!(result.services["web"].contents.contains(&"a$b".to_owned()));
}

#[test]
fn each_obstacle_is_named() {
    for (place, key, value, expected) in [
        ("services.db", "image", Value::Null, "no image"),
        ("services.db", "devices", json!(["/dev/ttyUSB0:/dev/a"]), "/dev/ttyUSB0"),
        ("services.db", "deploy", json!({ "resources": { "reservations": { "devices": [{}] } } }), "GPU"),
        ("services.db", "runtime", json!("nvidia"), "nvidia"),
        ("services.db", "platform", json!("linux/arm64"), "arm64"),
        ("services.db", "logging", json!({ "driver": "journald" }), "journald"),
        ("services.db", "volumes", json!([bind("/")]), "/ belongs"),
        ("services.db", "volumes", json!([bind("/srv/../run/udev")]), "udev belongs"),
        ("services.db", "volumes", json!([bind("/a\nb")]), "control"),
        ("services.db", "ports", json!([{ "target": 1, "published": "1", "protocol": "sctp" }]), "1/sctp"),
        ("services.db", "ports", json!([{ "target": 80, "published": "8080" }]), "already leads"),
        ("networks.back", "driver", json!("macvlan"), "macvlan"),
        ("secrets.key", "external", json!(true), "external"),
        ("volumes.data", "driver_opts", json!({ "device": "/dev/sdb1", "type": "ext4" }), "outside"),
        ("volumes.data", "driver_opts", json!({ "device": ":/export", "type": "nfs" }), "needs a server"),
        ("secrets.token", "environment", json!("OTHER"), "OTHER is not set"),
    ] {
        let mut model = example();
        let (section, name) = place.split_once('.').unwrap();
        model[section][name][key] = value;
        let found = translated(&model).obstacles;
        assert!(
            found.len() == 1 && found[0].contains(place) && found[0].contains(expected),
            "{key}: {found:?}"
        );
    }
}

#[test]
fn each_difference_is_named() {
    for (place, key, value, expected) in [
        ("services.db", "post_start", json!([{ "command": ["a"] }]), "`post_start` is not run"),
        ("services.db", "pre_stop", json!([{ "command": ["a"] }]), "`pre_stop` is not run"),
        ("services.db", "future", json!(1), "`future` is not supported"),
        ("services.db", "build", json!({ "cache_to": ["a"] }), "`build.cache_to`"),
        ("services.db", "networks", json!({ "back": { "gw_priority": 1 } }), "gw_priority"),
        ("services.db", "volumes", json!([bind("/run/dbus")]), "Bluetooth"),
        ("services.db", "extra_hosts", json!(["a=host-gateway"]), "host-gateway"),
        ("services.db", "image", json!("mongo:7"), "AVX"),
        ("services.db", "network_mode", json!("container:vpn"), "vpn of another project"),
        ("services.db", "volumes_from", json!(["container:old:ro"]), "old of another project"),
        ("networks.back", "external", json!(true), "is created"),
        ("volumes.data", "external", json!(true), "creates it empty"),
    ] {
        let mut model = example();
        let (section, name) = place.split_once('.').unwrap();
        model[section][name][key] = value;
        let result = translated(&model);
        assert_eq!(result.obstacles, [""; 0]);
        let mut warnings = result.warnings.iter().chain(result.curable.iter().map(|(_, what)| what));
        assert!(warnings.any(|it| it.starts_with(place) && it.contains(expected)), "{key}");
        assert!(result.model[section][name]["external"].is_null());
    }
}

#[test]
fn the_secrets_of_a_build_stay_on_the_host() {
    let mut model = example();
    let secrets = model["services"]["web"]["secrets"].take();
    model["services"]["web"]["build"] = json!({ "args": { "A": "$$" }, "secrets": secrets });
    let result = translated(&model);
    let build = result.services["web"].build.as_ref().unwrap();
    let expected =
        ["--build-arg=A=$", "--secret=id=key,src=/home/me/app/key", "--secret=id=token,env=SUSTAIN_SECRET_0"];
    assert_eq!(build.options, expected);
    assert_eq!(build.environment["SUSTAIN_SECRET_0"], "a$b");
    assert!(result.secrets.is_empty() && !result.mounts.contains_key(Path::new("/data/files/project/key")));
}

#[test]
fn demands_add_up_over_services_and_replicas() {
    let services = json!({
        "a": { "mem_reservation": "100", "cpus": 1.5, "healthcheck": { "interval": "1m4s" } },
        "b": { "deploy": { "replicas": 2, "resources": { "limits": { "memory": "300" } } }, "healthcheck": {} },
        "c": { "healthcheck": { "disable": true }, "shm_size": "40", "volumes": [{ "tmpfs": { "size": 2 } }] },
    });
    let expected = Demands {
        memory_reserved_bytes: 100,
        memory_limit_bytes: 600,
        memory_files_bytes: 42,
        cpus: 2,
        checks_per_day: 7_110,
    };
    assert_eq!(translated(&json!({ "services": services })).demands, expected);
}

/// Lists the JSON pointers of everything inside a value.
fn pointers(value: &Value) -> Vec<String> {
    let children: Vec<(String, &Value)> = match value {
        Value::Object(object) => object.iter().map(|(key, child)| (format!("/{key}"), child)).collect(),
        other => list(other).iter().enumerate().map(|(index, child)| (format!("/{index}"), child)).collect(),
    };
    let mut all = Vec::new();
    for (pointer, child) in children {
        all.extend(pointers(child).iter().map(|rest| format!("{pointer}{rest}")));
        all.push(pointer);
    }
    all
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), cases: 32, ..ProptestConfig::default() })]

    #[test]
    fn no_value_causes_a_panic_or_a_mount_outside_the_uploads(text in r"(/|\.\.|\$|-|7|é|\t|/home/me/app){0,8}") {
        for pointer in pointers(&example()) {
            for value in [json!(text), json!([text]), json!({ "type": "bind" }), json!(-1), Value::Null] {
                let mut model = example();
                *model.pointer_mut(&pointer).unwrap() = value;
                for path in translated(&model).mounts.keys() {
                    prop_assert!(cleaned(path).starts_with(PROJECT_FILES) || cleaned(path).starts_with(HOST_FILES));
                }
            }
        }
    }
}

#[test]
fn a_loopback_port_stays_off_the_lan() {
    let port =
        |address, port: u16| json!({ "host_ip": address, "published": port.to_string(), "target": port });
    let ports = [port("127.0.0.1", 1), port("::1", 2), port("192.168.1.2", 2), port("0.0.0.0", 3)];
    let model = json!({ "services": { "a": { "ports": ports }, "b": { "network_mode": "host" } } });
    let result = translated_in(&model, "/app", Network::Lan);
    let ports = list(&result.model["services"]["a"]["ports"]);
    assert_eq!(
        Vec::from_iter(ports.iter().map(|it| it["host_ip"].as_str())),
        [Some("127.0.0.1"), None, None]
    );
    assert_eq!(result.warnings.len(), 1, "{:?}", result.warnings);
}

#[test]
fn an_external_disk_of_a_desktop_is_uploaded() {
    let result =
        translated(&json!({ "services": { "a": { "image": "a", "volumes": [bind("/run/media/me/usb")] } } }));
    assert_eq!(result.obstacles, [""; 0]);
    assert!(result.mounts.contains_key(Path::new("/data/files/host/run/media/me/usb")));
}

#[test]
fn a_share_keeps_its_options_and_shows_no_secret() {
    for (kind, device, given, server, adapted) in [
        ("nfs", ":/films", "addr=nas,nfsvers=4.1", "nas 2049", "addr=nas,nfsvers=4.1"),
        ("nfs4", "[fd00::1]:/films", "", "fd00::1 2049", "vers=4,addr=fd00::1"),
        ("nfs", "nas:/films", "ro,port=99", "nas 99", "mountproto=tcp,nolock,addr=nas,ro,port=99"),
        ("cifs", "//nas/films", "username=me,password=s3$$cret", "nas 445", "username=me,password=s3$$cret"),
    ] {
        let model = json!({
            "services": { "a": { "image": "a", "volumes": [{ "type": "volume", "source": "v", "target": "/v" }] } },
            "volumes": { "v": { "name": "app_v", "driver_opts": { "type": kind, "device": device, "o": given } } },
        });
        let result = translated(&model);
        let share = &result.shares["v"];
        assert_eq!(format!("{} {}", share.server, share.port), server);
        assert!(share.path == "/films" && share.users.contains("a") && result.volumes.is_empty());
        assert_eq!(result.model["volumes"]["v"]["driver_opts"]["o"], adapted);
        // Compose would otherwise keep a local volume that an earlier version has created.
        assert_ne!(result.model["volumes"]["v"]["name"], "app_v");
        assert!(!format!("{share:?} {:?}", result.warnings).contains("cret"));
    }
}

#[test]
fn a_share_needs_a_device_without_options() {
    for options in [json!({ "type": "cifs" }), json!({ "type": "cifs", "device": "//nas/a,password=s3cret" })]
    {
        let model = json!({
            "services": { "a": { "image": "a", "volumes": [{ "type": "volume", "source": "v", "target": "/v" }] } },
            "volumes": { "v": { "name": "app_v", "driver_opts": options } },
        });
        let result = translated(&model);
        assert!(result.obstacles.len() == 1 && result.shares.is_empty() && result.volumes.is_empty());
        assert!(!result.obstacles[0].contains("cret"));
    }
}
