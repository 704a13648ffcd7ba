//! Logic: the cost of a host on which guest memory is compared, because its kernel does not track writes.

use sustain_vmdriver::TrackingReport;

use super::ServiceSettings;

/// The range of the median delay per GiB that `make bench-tracking` has measured.
const DELAY_MS_PER_GIB: [u64; 2] = [70, 160];

/// Describes the delay of a synchronous reply from a guest that uses this much memory.
pub(crate) fn comparison_delay(memory_bytes: u64) -> String {
    let [least, most] = DELAY_MS_PER_GIB.map(|ms| ms.saturating_mul(memory_bytes) >> 30);
    format!("about {least} to {most} ms")
}

/// Warns of what a service loses on a host with this kind of tracking, and names the remedy.
#[must_use]
pub fn tracking_warning(service: &ServiceSettings, tracking: Option<&TrackingReport>) -> Option<String> {
    let TrackingReport::Comparison { reason, hint } = tracking? else { return None };
    if !service.durability().saves_memory() {
        return None;
    }
    let delay = comparison_delay(service.vm.as_ref()?.memory.get());
    let delayed =
        if service.durability().logs_memory() { "every reply" } else { "the replies during each snapshot" };
    let mut text = format!(
        "writes to guest memory are detected by comparison, which doubles memory use, and delays {delayed} by {delay} \
         once the guest has used its memory: {reason}"
    );
    if !hint.is_empty() {
        text += &format!("; {hint}");
    }
    Some(text)
}
