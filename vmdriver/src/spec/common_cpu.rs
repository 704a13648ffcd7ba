//! Logic: the CPU model that several hosts have in common.
//!
//! Its name, such as `common-intel-6.85.4-1ff`, has the vendor, the family, model and stepping, and a bit for each
//! feature. Snapshots and definitions record that name, so the meaning of a bit must never change.

use std::fmt;

/// QEMU's names of the features, from the lowest bit. AVX-512, AMX and protection keys are left out, because Intel and
/// AMD save their registers at different offsets. So is RDSEED, which kernel updates turn off on faulty CPUs.
const FEATURES: &str = "\
    popcnt ssse3 sse4.1 sse4.2 aes pclmulqdq avx avx2 bmi1 bmi2 f16c fma abm movbe xsave xsaveopt xsavec xgetbv1 adx \
    sha-ni vaes vpclmulqdq gfni rdrand rdtscp rdpid fsgsbase erms fsrm clflushopt clwb 3dnowprefetch serialize \
    pdpe1gb arat pcid invpcid smep smap umip \
    spec-ctrl stibp ssbd md-clear flush-l1d ibpb ibrs amd-stibp amd-ssbd virt-ssbd amd-no-ssb auto-ibrs sbpb \
    ibpb-brtype srso-no lfence-always-serializing null-sel-clr-base verw-clear tsa-sq-no tsa-l1-no bhi-ctrl \
    arch-capabilities rdctl-no ibrs-all ssb-no mds-no pschange-mc-no taa-no sbdr-ssdp-no fbsdp-no psdp-no fb-clear \
    pbrsb-no gds-no rfds-no rfds-clear bhi-no its-no";

/// The features of the portable model: those of `x86-64-v2`, and the defences that a guest must turn on itself. Newer
/// defences are left out because Linux has a substitute in software, and the flags that declare a processor immune
/// because they do not hold for an older one.
const PORTABLE: &str = "\
    popcnt ssse3 sse4.1 sse4.2 aes pclmulqdq smep smap spec-ctrl stibp ssbd md-clear ibpb amd-stibp virt-ssbd";

/// These make the isolation of page tables cheap, which only Intel's processors need. All that have SMAP have them.
const PORTABLE_INTEL: &str = "pcid invpcid";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Vendor {
    Intel,
    Amd,
}

/// The CPU as which a host appears. A guest chooses its string copies and some of its defences by that.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Identity {
    pub(crate) vendor: Vendor,
    pub(crate) family: u8,
    pub(crate) model: u8,
    pub(crate) stepping: u8,
}

impl Identity {
    /// Coffee Lake and Zen 1, against which Linux turns on the most defences. Model numbers say nothing about that: the
    /// tables in `arch/x86/kernel/cpu/common.c` exempt low numbers as well as high ones.
    const EXPOSED_INTEL: Self = Self { vendor: Vendor::Intel, family: 6, model: 158, stepping: 13 };
    const EXPOSED_AMD: Self = Self { vendor: Vendor::Amd, family: 23, model: 1, stepping: 2 };

    /// The identity for a guest that runs on both hosts. Intel's stands for hosts of both vendors, because the
    /// defences that a guest chooses for it work on AMD too.
    fn common_with(self, other: Self) -> Self {
        let is_amd = self.vendor == Vendor::Amd && other.vendor == Vendor::Amd;
        if self == other {
            self
        } else if is_amd && self.family == other.family {
            // Linux chooses AMD's defences by the family, and that of Zen 1 against SRSO does not protect Zen 3.
            std::cmp::min_by_key(self, other, |identity| (identity.model, identity.stepping))
        } else if is_amd {
            Self::EXPOSED_AMD
        } else {
            Self::EXPOSED_INTEL
        }
    }
}

/// The CPU that one host, or each of several, can give a guest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CommonCpu {
    identity: Identity,
    bits: u128,
}

fn features() -> impl Iterator<Item = (u128, &'static str)> {
    FEATURES.split(' ').enumerate().map(|(position, name)| (1 << position, name))
}

impl CommonCpu {
    pub(crate) fn new(identity: Identity, has_feature: impl Fn(&str) -> bool) -> Self {
        // On AMD, the last features are in an emulated register that an update of the host can take away.
        let lasting = features()
            .take_while(|(_, name)| identity.vendor == Vendor::Intel || *name != "arch-capabilities");
        Self { identity, bits: lasting.filter(|(_, name)| has_feature(name)).map(|(bit, _)| bit).sum() }
    }

    /// Parses the name of such a model, and ignores any flags after it.
    #[must_use]
    pub fn parse(model: &str) -> Option<Self> {
        let mut parts = model.split(',').next()?.strip_prefix("common-")?.split(['-', '.']);
        let vendor = match parts.next()? {
            "intel" => Vendor::Intel,
            "amd" => Vendor::Amd,
            _ => return None,
        };
        let mut number = || parts.next()?.parse().ok();
        let identity = Identity { vendor, family: number()?, model: number()?, stepping: number()? };
        let bits = u128::from_str_radix(parts.next()?, 16).ok()?;
        parts.next().is_none().then_some(Self { identity, bits })
    }

    /// The features that both have, under an identity that is not safer than either.
    #[must_use]
    pub fn common_with(self, other: Self) -> Self {
        Self { identity: self.identity.common_with(other.identity), bits: self.bits & other.bits }
    }

    /// The model that keeps this one's defences, and that an older host of the same vendor can run too.
    #[must_use]
    pub fn portable(self) -> Self {
        let (identity, further) = match self.identity.vendor {
            Vendor::Intel => (Identity::EXPOSED_INTEL, PORTABLE_INTEL),
            Vendor::Amd => (Identity::EXPOSED_AMD, ""),
        };
        let wanted =
            Self::new(identity, |name| PORTABLE.split(' ').chain(further.split(' ')).any(|it| it == name));
        Self { identity, bits: self.bits & wanted.bits }
    }

    /// Whether it names AMD as its vendor.
    #[must_use]
    pub fn is_amd(self) -> bool {
        self.identity.vendor == Vendor::Amd
    }

    /// The names of its features.
    pub fn features(self) -> impl Iterator<Item = &'static str> {
        features().filter(move |(bit, _)| self.bits & bit != 0).map(|(_, name)| name)
    }

    /// The names of its features that a host lacks.
    #[must_use]
    pub fn missing_on(self, host: Self) -> Vec<&'static str> {
        Self { bits: self.bits & !host.bits, ..self }.features().collect()
    }

    /// The value of QEMU's `-cpu` on a host. It omits what the host lacks, whose names its QEMU may not even know.
    pub(crate) fn argument(self, host: Self) -> String {
        let Identity { vendor, family, model, stepping } = self.identity;
        let vendor = match vendor {
            Vendor::Intel => "GenuineIntel",
            Vendor::Amd => "AuthenticAMD",
        };
        let mut text =
            format!("qemu64,vendor={vendor},family={family},model={model},stepping={stepping},svm=off");
        for name in self.common_with(host).features() {
            text += &format!(",{name}=on");
        }
        text
    }
}

impl fmt::Display for CommonCpu {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Identity { vendor, family, model, stepping } = self.identity;
        let vendor = match vendor {
            Vendor::Intel => "intel",
            Vendor::Amd => "amd",
        };
        write!(f, "common-{vendor}-{family}.{model}.{stepping}-{:x}", self.bits)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn host(vendor: Vendor, family: u8, names: &[&str]) -> CommonCpu {
        CommonCpu::new(Identity { vendor, family, model: 85, stepping: 4 }, |name| names.contains(&name))
    }

    #[test]
    fn a_mixed_cluster_gets_the_shared_features_and_an_identity_of_intel() {
        let intel = host(Vendor::Intel, 6, &["avx", "pcid", "md-clear", "its-no"]);
        let amd = host(Vendor::Amd, 25, &["avx", "pcid", "sha-ni", "its-no"]);
        let common = amd.common_with(intel);
        assert_eq!(common.to_string(), "common-intel-6.158.13-800000040");
        assert_eq!(intel.to_string(), "common-intel-6.85.4-20000000080800000040");
        let newcomer = host(Vendor::Amd, 23, &["avx"]);
        assert_eq!(common.missing_on(newcomer), ["pcid"]);
        assert_eq!(
            common.argument(newcomer),
            "qemu64,vendor=GenuineIntel,family=6,model=158,stepping=13,svm=off,avx=on"
        );
    }

    #[test]
    fn hosts_of_different_models_get_one_that_linux_defends() {
        let common = |names: &[&str]| {
            let hosts = names.iter().map(|name| CommonCpu::parse(&format!("common-{name}-1")).unwrap());
            hosts.reduce(CommonCpu::common_with).unwrap().to_string()
        };
        // Linux exempts Alder Lake (151) from Retbleed, and Goldmont Plus (122) from MDS too.
        assert_eq!(common(&["intel-6.151.5", "intel-6.158.10"]), "common-intel-6.158.13-1");
        assert_eq!(common(&["intel-6.122.8", "intel-6.158.10", "intel-6.122.8"]), "common-intel-6.158.13-1");
        assert_eq!(common(&["amd-25.33.0", "amd-23.113.0"]), "common-amd-23.1.2-1");
        assert_eq!(common(&["amd-25.97.2", "amd-25.33.0", "amd-25.80.0"]), "common-amd-25.33.0-1");
        assert_eq!(common(&["intel-6.151.5", "intel-6.151.5"]), "common-intel-6.151.5-1");
    }

    #[test]
    fn the_portable_model_has_the_defences_and_fits_an_older_host() {
        let basic = ["sse4.2", "aes", "pcid", "smep", "smap", "spec-ctrl", "ssbd", "md-clear"];
        let newer = ["avx2", "sha-ni", "bhi-ctrl", "arch-capabilities", "mds-no", "rdctl-no"];
        let portable = host(Vendor::Intel, 6, &[&basic[..], &newer].concat()).portable();
        assert_eq!(portable.features().collect::<Vec<_>>(), basic);
        assert_eq!(portable.identity, Identity::EXPOSED_INTEL);
        assert!(portable.missing_on(host(Vendor::Intel, 6, &basic)).is_empty());
        // A host without the microcode is named, instead of running the guest undefended.
        assert_eq!(portable.missing_on(host(Vendor::Intel, 6, &basic[..7])), ["md-clear"]);
        let amd = host(Vendor::Amd, 25, &["pcid", "ibpb", "virt-ssbd", "auto-ibrs"]).portable();
        assert_eq!(amd.features().collect::<Vec<_>>(), ["ibpb", "virt-ssbd"]);
        assert!(amd.is_amd() && amd.portable() == amd);
    }

    proptest! {
        #[test]
        fn a_parsed_name_keeps_its_meaning(name in "common-(intel|amd|x)-([0-9]{0,3}[.-]){3}[0-9a-g]{0,34}(,a|-)?") {
            if let Some(cpu) = CommonCpu::parse(&name) {
                prop_assert_eq!(CommonCpu::parse(&cpu.to_string()), Some(cpu));
            }
        }
    }

    #[test]
    fn the_bits_of_the_features_are_frozen() {
        let cpu = CommonCpu::parse("common-amd-25.1.2-3fffffffffffffffffff").unwrap();
        crate::frozen::assert_bytes("common-cpu", &[cpu.argument(cpu).into_bytes()]);
    }
}
