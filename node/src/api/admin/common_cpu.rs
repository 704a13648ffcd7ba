//! Finds the CPU models that depend on the hosts. `common` has the features of every node with the cluster's secret,
//! and `portable`, the default, only their defences.

use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use sustain_base::error_chain;
use sustain_gossip::PeerStatus;
use sustain_proto::ServiceName;
use sustain_proto::wire::{Call, Reply};
use sustain_vmdriver::{Accel, CPU_PORTABLE, CheckError, CommonCpu, MachineSpec, host_cpu};

use super::catch_up::wait_for_peers;
use super::state::AdminState;
use super::types::Warned;
use crate::blocking::blocking;
use crate::config::ServiceSpec;
use crate::config::drivers::machine_of;
use crate::exit;
use crate::failure::Failure;

/// How long a peer may take to probe its QEMU and KVM for the first time.
const PROBE_TIMEOUT: Duration = Duration::from_secs(45);

/// The CPU that all nodes can give a guest.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct CpuModel {
    /// The value for the setting `cpu`.
    pub model: String,
    /// QEMU's names of its features.
    pub features: Vec<String>,
}

/// Answers a peer that asks for this node's CPU.
pub(crate) async fn answer(service: ServiceName, is_emulated: bool) -> Reply {
    let mut spec = MachineSpec::new(service);
    spec.accel = if is_emulated { Accel::Tcg } else { Accel::Kvm };
    match blocking(move || Ok(host_cpu(&spec))).await {
        Ok(Ok((_, cpu))) => Reply::CpuModel(cpu.to_string()),
        Ok(Err(error @ CheckError::KvmUndecided)) => Reply::Busy(error_chain(&error)),
        Ok(Err(error)) => Reply::Refused(error_chain(&error)),
        Err(failure) => Reply::Busy(failure.error),
    }
}

pub(super) async fn find(state: Arc<AdminState>, spec: ServiceSpec) -> Result<Warned<CpuModel>, Failure> {
    if spec.hardware.cpu.as_deref().is_some_and(|model| model.split(',').next() == Some("portable")) {
        return Ok(Warned { result: portable(&state, &spec).await?, warnings: Vec::new() });
    }
    let Warned { result: common, warnings } = ask_all(&state, &spec, Silence::Fails).await?;
    let features = common.features().map(str::to_owned).collect();
    Ok(Warned { result: CpuModel { model: common.to_string(), features }, warnings })
}

/// The default model. An emulated guest keeps the plain one, because it would only be slowed down by defences.
pub(super) async fn portable(state: &AdminState, spec: &ServiceSpec) -> Result<CpuModel, Failure> {
    // The check of the host reports a QEMU or a KVM that does not work.
    let has_kvm = matches!(own_cpu(spec).await, Ok((Accel::Kvm, _)));
    if !has_kvm {
        return Ok(CpuModel { model: CPU_PORTABLE.to_owned(), features: Vec::new() });
    }
    let cpu = ask_all(state, spec, Silence::IsLeftOut).await?.result.portable();
    Ok(CpuModel { model: cpu.to_string(), features: cpu.features().map(str::to_owned).collect() })
}

/// Makes an `x86-64` model name AMD if every node is known to have such a CPU. Linux chooses its instruction for
/// hypercalls by the vendor, and with the wrong one, loading `ptp_kvm` causes a kernel oops.
pub(super) async fn adapt_vendor(state: &AdminState, spec: &mut ServiceSpec) {
    let Some(model @ ("x86-64-v2" | "x86-64-v3")) = spec.hardware.cpu.as_deref() else { return };
    // A single node says nothing about the hosts that will join it.
    let peers = state.cluster.peers();
    if peers.is_empty() || peers.iter().any(|peer| !peer.reachable) {
        return;
    }
    if own_cpu(spec).await.is_ok_and(|(_, cpu)| cpu.is_amd())
        && ask_all(state, spec, Silence::Fails).await.is_ok_and(|common| common.result.is_amd())
    {
        spec.hardware.cpu = Some(format!("{model},vendor=AuthenticAMD"));
    }
}

async fn own_cpu(spec: &ServiceSpec) -> Result<(Accel, CommonCpu), Failure> {
    let machine = machine_of(&spec.resolve());
    blocking(move || host_cpu(&machine).map_err(|error| Failure::new(exit::FAILURE, error_chain(&error))))
        .await
}

/// What follows if a node does not tell its CPU.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Silence {
    Fails,
    /// It is treated like a node that joins later.
    IsLeftOut,
}

async fn ask_all(
    state: &AdminState,
    spec: &ServiceSpec,
    silence: Silence,
) -> Result<Warned<CommonCpu>, Failure> {
    let (accel, own) = own_cpu(spec).await?;
    let mut hosts = vec![(state.config.name.clone(), own)];
    let mut warnings = Vec::new();
    wait_for_peers(state).await;
    let witnesses = state.cluster.witnesses();
    for PeerStatus { peer, reachable, .. } in state.cluster.peers() {
        if witnesses.contains(&peer.id) || (!reachable && silence == Silence::IsLeftOut) {
            continue;
        }
        let unknown = |why: &str| {
            Failure::new(
                exit::UNREACHABLE,
                format!("--cpu common: the CPU of {} is unknown: {why}", peer.name),
            )
            .with_hint("start or upgrade that node, or name a model, such as `--cpu x86-64-v3`")
        };
        let call = Call::CpuModel { is_emulated: accel == Accel::Tcg };
        match state.cluster.call(peer.id, spec.service.name.clone(), call, PROBE_TIMEOUT).await {
            Ok(Reply::CpuModel(model)) => {
                let cpu = CommonCpu::parse(&model).ok_or_else(|| unknown("its reply is invalid"))?;
                hosts.push((peer.name, cpu));
            }
            // A storage-only node runs no guest.
            Ok(Reply::NoService) => {}
            Ok(Reply::Refused(why)) => {
                warnings
                    .push(format!("--cpu common leaves out {}, which cannot run this VM: {why}", peer.name));
            }
            _ if silence == Silence::IsLeftOut => {}
            Ok(Reply::Busy(why)) => return Err(unknown(&why)),
            Ok(_) => return Err(unknown("its reply is invalid")),
            Err(error) => return Err(unknown(&error_chain(&error))),
        }
    }
    if hosts.iter().any(|(_, cpu)| cpu.is_amd() != own.is_amd()) {
        let what = "the hosts have CPUs of both vendors, so the guest sees an Intel CPU and turns on no defence that \
                    only AMD's need, such as the one against SRSO";
        warnings.push(what.to_owned());
    }
    let mut common = own;
    for (name, cpu) in hosts {
        common = common.common_with(cpu);
        if cpu.features().all(|feature| feature != "avx") {
            warnings.push(format!("the guest gets no AVX, which MongoDB needs, because {name} lacks it"));
        }
    }
    Ok(Warned { result: common, warnings })
}
