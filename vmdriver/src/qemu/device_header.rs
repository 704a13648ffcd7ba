//! Logic: the header of the `device` region, which describes the machine that the state was saved on.
//!
//! ```text
//! magic (8) │ version (u32) │ description length (u32) │ description (JSON) │ QEMU's stream
//! ```
//! The description is padded with spaces, so that QEMU's stream has the same offset in every snapshot of a VM.
//!
//! QEMU detects most mismatches only by exiting during the load, and misses others: a guest that loses a CPU feature
//! crashes later. The driver therefore checks compatibility first. The region of a VM that is powered off has no
//! stream.

use serde::{Deserialize, Serialize};

use crate::guest::ClockHistory;
use crate::limits::DEVICE_HEADER_BYTES_MAX;
use crate::spec::{Accel, MachineSpec};

/// First bytes of the region.
const MAGIC: [u8; 8] = *b"SUSTDEVC";

/// The format's version.
const VERSION: u32 = 1;

/// Size of the fields before the description.
const FIXED_BYTES: usize = 16;

/// The header is padded to a multiple of this, which has room for a full clock history and kernel command line.
const PADDED_BYTES: usize = 16 << 10;

/// The bits of CPUID 0x80000001 EDX in which AMD's CPUs repeat those of CPUID 1 EDX. Under KVM, QEMU sets them on AMD
/// hosts only, but they stand for no feature of their own.
const AMD_ALIASES: u32 = 0x0183_f3ff;

/// The bits of CPUID 1 EDX and CPUID 0x80000001 ECX that announce a package with several CPUs. Every QEMU derives them
/// from the number of CPUs, but only version 10 and later list them among the features.
const HT: u32 = 1 << 28;
const CMP_LEGACY: u32 = 1 << 1;

/// The machine that a state was saved on, or would be loaded into.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[expect(clippy::struct_excessive_bools, reason = "independent keys of a stored format")]
pub(crate) struct MachineDescription {
    /// QEMU's machine type.
    pub(crate) machine: String,
    /// The requested CPU model.
    pub(crate) cpu: String,
    /// The accelerator.
    pub(crate) accel: String,
    /// Number of virtual CPUs.
    pub(crate) cpus: u32,
    /// Bytes of memory.
    pub(crate) memory_bytes: u64,
    /// QEMU's version.
    pub(crate) qemu: String,
    /// The CPU features visible to the guest.
    pub(crate) features: Vec<FeatureWord>,
    /// The width of the physical addresses with which the guest has booted. Releases up to 0.4.0 do not record it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) address_bits: Option<u32>,
    /// The guest clock's history up to the snapshot. Earlier releases neither write nor read it.
    #[serde(default)]
    pub(crate) clock: ClockHistory,
    /// Whether the VM is powered off.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_off: bool,
    /// Whether it is off only because its memory was not saved, so that a restore must boot it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_cut: bool,
    /// Whether it has an optical drive.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) has_drive: bool,
    /// Whether that drive is on SCSI instead of SATA.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) has_scsi_drive: bool,
    /// Whether it has the serial port for the data of guest programs. Releases before wire version 5 cannot load such
    /// a state.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) has_data_port: bool,
    /// Whether it has a pvpanic device. That device has no state, so a release without it can load the stream.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) has_panic_device: bool,
    /// Whether its kernel has reported a panic, which it does only once.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) has_panicked: bool,
    /// Whether its disk has all that was promised, so that a host which cannot resume its memory may boot it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_memory_optional: bool,
    /// Whether the driver may have had its file systems frozen, so that a restore must thaw them.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) may_be_frozen: bool,
    /// The arguments of a self-contained VM's kernel, for the guest's next reboot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) kernel_args: Option<String>,
}

/// One result register of the `CPUID` instruction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FeatureWord {
    /// The leaf.
    pub(crate) eax: u32,
    /// The subleaf, if any.
    pub(crate) ecx: Option<u32>,
    /// The register's name.
    pub(crate) register: String,
    /// The feature bits.
    pub(crate) bits: u32,
}

impl FeatureWord {
    /// The bits that stand for features, which the next host must have too.
    pub(crate) fn required_bits(&self) -> u32 {
        let ignored = match (self.eax, self.register.as_str()) {
            (1, "EDX") => HT,
            (0x8000_0001, "ECX") => CMP_LEGACY,
            (0x8000_0001, "EDX") => AMD_ALIASES,
            _ => 0,
        };
        self.bits & !ignored
    }
}

/// A difference between the saved machine and this one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Mismatch {
    pub(crate) what: &'static str,
    pub(crate) saved: String,
    pub(crate) here: String,
}

/// Why a header cannot be read.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum HeaderError {
    /// The magic number is missing.
    #[error("it does not start with a device state header")]
    BadMagic,
    /// The format version is unsupported.
    #[error("it has format version {found}, but this program reads version {VERSION}")]
    Version {
        /// The version found.
        found: u32,
    },
    /// The description is truncated, too long or not valid JSON.
    #[error("its machine description is corrupt")]
    Corrupt,
}

impl MachineDescription {
    /// Encodes the header. QEMU's stream follows it.
    pub(crate) fn to_header(&self) -> Result<Vec<u8>, HeaderError> {
        let mut text = serde_json::to_vec(self).map_err(|_| HeaderError::Corrupt)?;
        let padding = (FIXED_BYTES + text.len()).next_multiple_of(PADDED_BYTES) - FIXED_BYTES - text.len();
        text.extend_from_slice(&b" ".repeat(padding));
        let bytes = u32::try_from(text.len()).map_err(|_| HeaderError::Corrupt)?;
        if FIXED_BYTES + text.len() > DEVICE_HEADER_BYTES_MAX {
            return Err(HeaderError::Corrupt);
        }
        Ok([MAGIC.as_slice(), &VERSION.to_le_bytes(), &bytes.to_le_bytes(), &text].concat())
    }

    /// Decodes the header from the first [`DEVICE_HEADER_BYTES_MAX`] bytes of a region, or all of a shorter one. Also
    /// returns the offset of QEMU's stream.
    pub(crate) fn from_header(bytes: &[u8]) -> Result<(Self, u64), HeaderError> {
        let number = |at: usize| Some(u32::from_le_bytes(bytes.get(at..at + 4)?.try_into().ok()?));
        if bytes.get(..8) != Some(&MAGIC) {
            return Err(HeaderError::BadMagic);
        }
        match number(8) {
            Some(VERSION) => {}
            Some(found) => return Err(HeaderError::Version { found }),
            None => return Err(HeaderError::Corrupt),
        }
        let length =
            number(12).and_then(|length| usize::try_from(length).ok()).ok_or(HeaderError::Corrupt)?;
        let end = FIXED_BYTES.checked_add(length).filter(|end| *end <= DEVICE_HEADER_BYTES_MAX);
        let text = end.and_then(|end| bytes.get(FIXED_BYTES..end)).ok_or(HeaderError::Corrupt)?;
        let description = serde_json::from_slice(text).map_err(|_| HeaderError::Corrupt)?;
        Ok((description, (FIXED_BYTES + length) as u64))
    }

    /// The same machine, powered off.
    pub(crate) fn powered_off(&self) -> Self {
        Self {
            is_off: true,
            is_cut: false,
            is_memory_optional: false,
            may_be_frozen: false,
            features: Vec::new(),
            address_bits: None,
            clock: ClockHistory::default(),
            ..self.clone()
        }
    }

    /// The same machine, as a cut describes it.
    pub(crate) fn cut(&self) -> Self {
        Self { is_cut: true, ..self.powered_off() }
    }

    pub(crate) fn accelerator(&self) -> Option<Accel> {
        [Accel::Kvm, Accel::Tcg].into_iter().find(|accel| accel.as_str() == self.accel)
    }

    /// The spec, with this machine's hardware.
    pub(crate) fn applied_to(&self, spec: &MachineSpec) -> MachineSpec {
        let mut spec = spec.clone();
        spec.machine.clone_from(&self.machine);
        spec.cpu.clone_from(&self.cpu);
        spec.cpus = self.cpus;
        spec.has_panic_device = self.has_panic_device;
        spec.allows_scsi_drive = self.has_scsi_drive;
        spec.memory_bytes = self.memory_bytes;
        if let Some(kernel_args) = &self.kernel_args {
            spec.kernel_args.clone_from(kernel_args);
        }
        spec
    }

    /// Checks that a state saved on `self` fits the spec of another machine. QEMU versions may differ, and CPU
    /// features are checked separately once they are known.
    pub(crate) fn check_spec(&self, here: &Self) -> Result<(), Mismatch> {
        let rows = [
            ("machine type", self.machine.clone(), here.machine.clone()),
            ("CPU model", self.cpu.clone(), here.cpu.clone()),
            ("accelerator", self.accel.clone(), here.accel.clone()),
            ("number of CPUs", self.cpus.to_string(), here.cpus.to_string()),
            ("memory size", self.memory_bytes.to_string(), here.memory_bytes.to_string()),
        ];
        match rows.into_iter().find(|(_, saved, here)| saved != here) {
            Some((what, saved, here)) => Err(Mismatch { what, saved, here }),
            None => Ok(()),
        }
    }

    /// Checks that another CPU has every feature of this one. Additional features are harmless, because the guest
    /// detects features only at boot.
    pub(crate) fn check_features(&self, here: &[FeatureWord]) -> Result<(), Mismatch> {
        for saved in &self.features {
            let same = |word: &&FeatureWord| {
                (word.eax, word.ecx, &word.register) == (saved.eax, saved.ecx, &saved.register)
            };
            let found = here.iter().find(same).map_or(0, |word| word.bits);
            if saved.required_bits() & !found != 0 {
                let leaf = format!("{:#x}", saved.eax);
                let part = saved.ecx.map_or(String::new(), |ecx| format!(".{ecx}"));
                let name = |bits: u32| format!("CPUID {leaf}{part} {} = {bits:#010x}", saved.register);
                let (what, here) = ("CPU features", name(found));
                return Err(Mismatch { what, saved: name(saved.bits), here });
            }
        }
        Ok(())
    }

    /// Checks that another CPU's physical addresses are as wide. UEFI places the devices at the top of that range, and
    /// QEMU loads such a state on a narrower CPU without complaint.
    pub(crate) fn check_address_bits(&self, here: &Self) -> Result<(), Mismatch> {
        match (self.address_bits, here.address_bits) {
            (Some(saved), Some(here)) if here < saved => Err(Mismatch {
                what: "physical address width",
                saved: format!("{saved} bits"),
                here: format!("{here} bits"),
            }),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn description() -> MachineDescription {
        let word = |eax, ecx, bits| FeatureWord { eax, ecx, register: "EDX".into(), bits };
        MachineDescription {
            machine: "pc-q35-7.2".into(),
            cpu: "qemu64".into(),
            accel: "tcg".into(),
            cpus: 2,
            memory_bytes: 256 << 20,
            qemu: "7.2.22".into(),
            features: vec![word(1, None, 0b1011), word(13, Some(1), 0)],
            ..MachineDescription::default()
        }
    }

    #[test]
    fn a_description_without_a_clock_history_is_accepted() {
        let mut released = serde_json::to_value(description()).unwrap();
        released.as_object_mut().unwrap().remove("clock").unwrap();
        assert_eq!(serde_json::from_value::<MachineDescription>(released).unwrap(), description());
    }

    #[test]
    fn a_header_round_trips_and_locates_the_stream() {
        let mut region = description().to_header().unwrap();
        let end = region.len() as u64;
        region.extend(b"QEVM...");
        assert_eq!(MachineDescription::from_header(&region).unwrap(), (description(), end));
    }

    #[test]
    fn the_clock_history_does_not_move_the_stream() {
        let ms = i64::MIN;
        let span = serde_json::json!({ "until_ms": ms, "lag_min_ms": ms, "lag_max_ms": ms, "floor_ms": ms });
        let clock = serde_json::json!({
            "spans": vec![span; crate::limits::CLOCK_SPANS_MAX], "last": { "host_ms": ms, "guest_ms": ms },
        });
        let mut full = description();
        full.clock = serde_json::from_value(clock).unwrap();
        full.kernel_args = Some("x".repeat(crate::limits::KERNEL_ARGS_BYTES_MAX));
        assert_eq!(full.to_header().unwrap().len(), description().to_header().unwrap().len());
    }

    #[test]
    fn invalid_headers_get_specific_errors() {
        let good = description().to_header().unwrap();
        let read = |bytes: &[u8]| MachineDescription::from_header(bytes).unwrap_err();
        assert_eq!(read(b""), HeaderError::BadMagic);
        assert_eq!(read(b"QEVM\0\0\0\x03 and so on, as QEMU writes it"), HeaderError::BadMagic);
        let mut other = good.clone();
        other[8] = 9;
        assert_eq!(read(&other).to_string(), "it has format version 9, but this program reads version 1");
        for length in 8..good.len() {
            assert_eq!(read(&good[..length]), HeaderError::Corrupt, "{length} bytes");
        }
        let mut long = good;
        long[12..16].copy_from_slice(&u32::MAX.to_le_bytes());
        assert_eq!(read(&long), HeaderError::Corrupt);
    }

    #[test]
    fn the_machine_must_match_but_the_qemu_version_may_differ() {
        type Change = fn(&mut MachineDescription);
        let changes: [(&str, Change); 5] = [
            ("machine type", |m| m.machine = "pc-q35-8.0".into()),
            ("CPU model", |m| m.cpu = "max".into()),
            ("accelerator", |m| m.accel = "kvm".into()),
            ("number of CPUs", |m| m.cpus = 1),
            ("memory size", |m| m.memory_bytes *= 2),
        ];
        for (what, change) in changes {
            let mut here = description();
            change(&mut here);
            assert_eq!(description().check_spec(&here).unwrap_err().what, what);
        }
        let mut newer = description();
        newer.qemu = "10.0.2".into();
        newer.features.clear();
        assert_eq!(description().check_spec(&newer), Ok(()));
    }

    #[test]
    fn a_cpu_may_have_more_features_but_not_fewer() {
        let mut here = description().features;
        assert_eq!(description().check_features(&here), Ok(()));
        here[0].bits = 0b1111;
        assert_eq!(description().check_features(&here), Ok(()));
        here[0].bits = 0b0111;
        let mismatch = description().check_features(&here).unwrap_err();
        assert_eq!(mismatch.saved, "CPUID 0x1 EDX = 0x0000000b");
        assert_eq!(mismatch.here, "CPUID 0x1 EDX = 0x00000007");
        assert!(description().check_features(&[]).is_err());
        // The subleaf is part of a register's identity.
        here = description().features;
        here[0].ecx = Some(0);
        assert!(description().check_features(&here).is_err());
    }

    /// Regression: QEMU 7.2 refused a guest with two CPUs from QEMU 10, which lists HT and CMP_LEG.
    #[test]
    fn recorded_topology_bits_are_not_required() {
        for (eax, register, bit, is_required) in [
            (1, "EDX", 28, false),
            (0x8000_0001, "ECX", 1, false),
            (1, "ECX", 28, true),
            (1, "ECX", 1, true),
            (0x8000_0001, "ECX", 0, true),
        ] {
            let mut saved = description();
            saved.features = vec![FeatureWord { eax, ecx: None, register: register.into(), bits: 1 << bit }];
            assert_eq!(saved.check_features(&[]).is_err(), is_required, "{:?}", saved.features);
        }
    }

    /// The samples leave out the padding, which their length fields still count.
    #[test]
    fn the_header_is_frozen() {
        let clock = serde_json::json!({
            "spans": [{ "until_ms": 9, "lag_min_ms": -1, "lag_max_ms": 2, "floor_ms": 3 }],
            "last": { "host_ms": 9, "guest_ms": 7 },
        });
        let full = MachineDescription {
            clock: serde_json::from_value(clock).unwrap(),
            has_drive: true,
            has_scsi_drive: true,
            has_data_port: true,
            has_panic_device: true,
            has_panicked: true,
            kernel_args: Some("quiet".to_owned()),
            ..description()
        };
        let encode = |machine: &MachineDescription| machine.to_header().unwrap().trim_ascii_end().to_vec();
        let decode = |bytes: &[u8]| {
            let mut header = bytes.to_vec();
            header.resize(PADDED_BYTES, b' ');
            MachineDescription::from_header(&header).unwrap().0
        };
        crate::frozen::assert_values("device-header", &[description().powered_off(), full], encode, decode);
        let cut = MachineDescription { is_cut: true, ..description().powered_off() };
        crate::frozen::assert_values("device-header-7", &[cut], encode, decode);
        let optional = MachineDescription { is_memory_optional: true, ..description() };
        let frozen = MachineDescription { may_be_frozen: true, ..description() };
        crate::frozen::assert_values("device-header-8", &[optional, frozen], encode, decode);
    }
}
