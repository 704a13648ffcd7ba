//! Logic: adds up the memory, the CPUs and the health checks that a Compose file asks for.

use serde::Serialize;
use serde_json::Value;

use super::{Object, get, list};

/// Docker's default time between two health checks.
const CHECK_SECONDS: f64 = 30.0;

#[derive(Debug, Default, Clone, Copy, PartialEq, Serialize)]
pub(crate) struct Demands {
    pub(crate) memory_reserved_bytes: u64,
    /// The sum of the limits, for the containers that have one.
    pub(crate) memory_limit_bytes: u64,
    /// The sum of the sizes of the file systems in memory that the file gives a size.
    pub(crate) memory_files_bytes: u64,
    /// The largest number of CPUs that one container names.
    pub(crate) cpus: u32,
    pub(crate) checks_per_day: u64,
}

/// Returns the larger of two figures, which Compose prints as numbers or as text.
fn larger(values: [&Value; 2]) -> f64 {
    values.into_iter().filter_map(|it| it.as_f64().or_else(|| it.as_str()?.parse().ok())).fold(0.0, f64::max)
}

impl Demands {
    pub(in crate::compose) fn add(&mut self, service: &Object) {
        let deploy = get(service, "deploy");
        let replicas = deploy["replicas"].as_f64().or(get(service, "scale").as_f64()).unwrap_or(1.0);
        let add = |sum: &mut u64, each: f64| *sum = sum.saturating_add((each * replicas) as u64);
        let resources = &deploy["resources"];
        let reserved = larger([get(service, "mem_reservation"), &resources["reservations"]["memory"]]);
        add(&mut self.memory_reserved_bytes, reserved);
        add(
            &mut self.memory_limit_bytes,
            larger([get(service, "mem_limit"), &resources["limits"]["memory"]]),
        );
        add(&mut self.memory_files_bytes, larger([get(service, "shm_size"), &Value::Null]));
        for volume in list(get(service, "volumes")) {
            add(&mut self.memory_files_bytes, larger([&volume["tmpfs"]["size"], &Value::Null]));
        }
        self.cpus = self.cpus.max(larger([get(service, "cpus"), &resources["limits"]["cpus"]]).ceil() as u32);
        for number in get(service, "cpuset").as_str().unwrap_or_default().split([',', '-']) {
            self.cpus = self.cpus.max(number.parse().map_or(0, |number: u32| number.saturating_add(1)));
        }
        let check = get(service, "healthcheck");
        if check.is_object() && check["disable"] != true && check["test"][0] != "NONE" {
            let interval =
                check["interval"].as_str().and_then(|text| text.parse::<jiff::SignedDuration>().ok());
            let seconds = interval.filter(|it| it.is_positive()).map_or(CHECK_SECONDS, |it| it.as_secs_f64());
            add(&mut self.checks_per_day, 86_400.0 / seconds);
        }
    }
}
