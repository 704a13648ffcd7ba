//! Lists the weaker defaults that services have kept from an earlier release, and how to change or confirm each.

use sustain_vmdriver::Accel;

use super::preflight;
use crate::api::admin::state::AdminState;
use crate::config::defaults::Kept;
use crate::config::{ServiceSettings, ServiceSpec};
use crate::definitions::State;
use crate::ops::upgrade::FormerDefault;

/// Lists them for the created services, and for those in this node's file.
pub(crate) async fn of_services(state: &AdminState) -> Vec<FormerDefault> {
    let node = state.current_config();
    let mut services = node.file_services();
    for definition in state.definitions.list().iter().filter(|definition| definition.state == State::Active) {
        services.extend(ServiceSpec::parse(&definition.settings).map(|spec| spec.settings()));
    }
    let mut all = Vec::new();
    for service in &services {
        for kept in service.kept_defaults(node.reach()) {
            if kept != Kept::UndefendedCpu || uses_kvm(state, service).await {
                all.push(describe(service, kept));
            }
        }
    }
    all
}

async fn uses_kvm(state: &AdminState, service: &ServiceSettings) -> bool {
    match service.vm.as_ref().map(|vm| vm.accel) {
        Some(Accel::Kvm) => true,
        Some(Accel::Auto) => {
            let checked = preflight::host(state, &service.resolve()).await;
            !matches!(checked, Ok(Ok(report)) if report.accel == Accel::Tcg)
        }
        _ => false,
    }
}

fn describe(service: &ServiceSettings, kept: Kept) -> FormerDefault {
    let (default, what) = match kept {
        Kept::Async => ("async", "it is asynchronous, so a failure loses acknowledged writes"),
        Kept::HiddenAddresses => ("hidden-addresses", "all of its clients appear to be local"),
        Kept::NoRetention => ("no-retention", "it retains no older snapshots"),
        Kept::MinorityTakeover => {
            ("minority-takeover", "a minority takes it over, which can split its history")
        }
        Kept::OpenHostAndLan => ("open-host-and-lan", "its guest reaches the node's own ports and the LAN"),
        Kept::Public => ("public", "any public entry node that has one of its ports serves it"),
        Kept::UndefendedCpu => ("undefended-cpu", "its guest lacks the defences of the hosts' processors"),
    };
    let [change, keep] = if service.is_created { commands(service, kept) } else { edits(service, kept) };
    FormerDefault {
        service: Some(service.name.clone()),
        node: None,
        default: default.to_owned(),
        what: what.to_owned(),
        change,
        keep: Some(keep),
    }
}

/// The commands that change and that confirm the default of a created service.
fn commands(service: &ServiceSettings, kept: Kept) -> [String; 2] {
    let keeps_cpu = format!("--cpu {}", service.hardware.cpu.as_deref().unwrap_or_default());
    let options = match kept {
        Kept::Async => ["--durability sync", "--durability async"],
        Kept::HiddenAddresses => ["--proxy-protocol PORT", "--client-addresses hidden"],
        Kept::NoRetention => ["--keep-hourly 24 --keep-daily 7", "--keep-hourly 0"],
        Kept::MinorityTakeover => ["--minority-takeover=false", "--minority-takeover"],
        Kept::OpenHostAndLan => ["--outbound=false", "--outbound"],
        Kept::Public => ["--public=false", "--public"],
        Kept::UndefendedCpu => ["--cpu portable", &keeps_cpu],
    };
    options.map(|options| format!("snapctl service set {} {options}", service.name))
}

/// The edits that change and that confirm the default of a service in a configuration file.
fn edits(service: &ServiceSettings, kept: Kept) -> [String; 2] {
    const CURRENT: &str = r#"`defaults = "0.5"`"#;
    let shows_addresses =
        if service.vm.is_some() { r#"`client-addresses = "real"`"# } else { "`proxy-protocol = [PORT]`" };
    let lines = match kept {
        Kept::Async => [r#"`durability = "sync"`"#, r#"`durability = "async"`"#],
        Kept::HiddenAddresses => [shows_addresses, r#"`client-addresses = "hidden"`"#],
        Kept::NoRetention => [
            "`keep-hourly = 24` and `keep-daily = 7`",
            r#"`defaults = "0.5"`, `keep-hourly = 0` and `keep-daily = 0`"#,
        ],
        Kept::MinorityTakeover => ["`minority-takeover = false`", "`minority-takeover = true`"],
        Kept::OpenHostAndLan => [CURRENT, r#"`allow = ["outbound-host", "outbound-lan"]` at the top"#],
        Kept::Public => ["`public = false`", "`public = true`"],
        Kept::UndefendedCpu => [CURRENT, r#"`cpu = "qemu64"`"#],
    };
    lines.map(|lines| format!("write {lines} in each node's configuration, and restart the nodes"))
}
