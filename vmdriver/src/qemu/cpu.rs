//! Logic: the CPU models that this driver adds to QEMU's.
//!
//! Snapshots record a model by name, so the meaning of a name must never change.

use crate::spec::Accel;

/// The level's instructions, plus AES and carry-less multiplication for TLS and disk encryption.
///
/// Under KVM, QEMU gives a named model the host's vendor, and for AMD it adds feature bits, so the vendor is pinned.
/// With Intel's, a guest kernel enables the defences that Intel hosts need, and those work on AMD too. SVM is AMD's.
const V2: &str =
    "qemu64,vendor=GenuineIntel,svm=off,popcnt=on,ssse3=on,sse4.1=on,sse4.2=on,aes=on,pclmulqdq=on";

/// What x86-64-v3 adds.
const V3: &str = ",avx=on,avx2=on,bmi1=on,bmi2=on,f16c=on,fma=on,abm=on,movbe=on,xsave=on";

/// Without this feature, the emulator treats the bit that enables XSAVE as reserved, and Linux hangs when it boots.
const EMULATED_V3: &str = ",xsaveopt=on";

/// The value of QEMU's `-cpu` for a model, which may be followed by flags.
pub(crate) fn argument(model: &str, accel: Accel) -> String {
    let (name, flags) = model.split_at(model.find(',').unwrap_or(model.len()));
    match name {
        "x86-64-v2" => [V2, flags].concat(),
        "x86-64-v3" if accel == Accel::Tcg => [V2, V3, EMULATED_V3, flags].concat(),
        "x86-64-v3" => [V2, V3, flags].concat(),
        _ => model.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::CPU_PORTABLE;

    #[test]
    fn levels_are_expanded_and_other_models_are_passed_on() {
        assert_eq!(argument(CPU_PORTABLE, Accel::Tcg), V2);
        assert_eq!(argument("x86-64-v3,aes=off", Accel::Kvm), format!("{V2}{V3},aes=off"));
        for model in ["qemu64", "host,+invtsc", "x86-64-v22"] {
            assert_eq!(argument(model, Accel::Tcg), model);
        }
    }
}
