//! Imports of images that the real tools created.

use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use proptest::prelude::*;
use sustain_base::error_chain;
use sustain_store::Progress;
use sustain_testkit::host::tool;
use sustain_testkit::random::noise;

use super::*;
use crate::disk::image::header::check_standalone;

const DISK_BYTES: usize = 4 << 20;

/// A directory with the raw image `disk`, and a directory for imports whose name no program may interpret.
struct Fixture {
    dir: tempfile::TempDir,
    out: PathBuf,
    disk: Vec<u8>,
}

impl Fixture {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let out = dir.path().join("-nbd:a,b=c 'd'\n");
        fs::create_dir(&out).unwrap();
        let mut disk = vec![0; DISK_BYTES];
        disk[1 << 20..][..300_000].copy_from_slice(&noise(1, 300_000));
        fs::write(dir.path().join("disk"), &disk).unwrap();
        Self { dir, out, disk }
    }

    fn sh(&self, script: &str) {
        let output = tool("sh").args(["-ec", script]).current_dir(&self.dir).output().unwrap();
        assert!(output.status.success(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
    }

    fn open(&self, name: &str) -> File {
        File::open(self.dir.path().join(name)).unwrap()
    }

    /// Imports, and checks that only the target is left, or nothing after an error.
    fn run(&self, source: Source<'_>, limits: Limits<'_>) -> Result<(Imported, Vec<u8>), ImportError> {
        let target = self.out.join("raw");
        let mut options = Import::new(Path::new("my image"), &target);
        options.disk_bytes_max = limits.disk_bytes_max.unwrap_or(options.disk_bytes_max);
        options.free_bytes_min = limits.free_bytes_min;
        options.progress = limits.progress.unwrap_or(options.progress);
        let result = import(source, &options);
        assert_eq!(fs::read_dir(&self.out).unwrap().count(), usize::from(result.is_ok()), "{result:?}");
        let imported = result?;
        let (metadata, content) = (target.metadata().unwrap(), fs::read(&target).unwrap());
        assert!(metadata.blocks() * 512 < 3 << 20, "the image is sparse");
        assert_eq!((metadata.mode() & 0o777, metadata.len()), (0o600, imported.disk_bytes));
        fs::remove_file(target).unwrap();
        Ok((imported, content))
    }

    /// The message and hint for the file `image`, which the script creates.
    fn refusal(&self, script: &str) -> String {
        self.sh(&format!("rm -f image; {script}"));
        let error =
            self.run(Source::File(&self.open("image")), Limits::default()).map(drop).expect_err(script);
        format!("{}; {}", error_chain(&error), error.hint().unwrap_or_default())
    }
}

#[derive(Default, Clone, Copy)]
struct Limits<'a> {
    disk_bytes_max: Option<u64>,
    free_bytes_min: u64,
    progress: Option<&'a dyn Progress>,
}

/// Counts bytes, and cancels once there are enough.
struct Counter {
    total: AtomicU64,
    done: AtomicU64,
    cancel_at: u64,
}

impl Counter {
    const fn new(cancel_at: u64) -> Self {
        Self { total: AtomicU64::new(0), done: AtomicU64::new(0), cancel_at }
    }
}

impl Progress for Counter {
    fn total(&self, bytes: u64) {
        self.total.store(bytes, Ordering::Relaxed);
    }

    fn advance(&self, bytes: u64) {
        self.done.fetch_add(bytes, Ordering::Relaxed);
    }

    fn cancelled(&self) -> bool {
        self.done.load(Ordering::Relaxed) >= self.cancel_at
    }
}

#[test]
fn every_supported_format_gives_the_same_disk() {
    use FileKind::{Bzip2, Gzip, Qcow2, Raw, Vdi, Vhd, Vhdx, Vmdk, Xz, Zstd};
    let fixture = Fixture::new();
    let convert = |options: &str| format!("qemu-img convert -f raw -O {options} disk image");
    let cases = [
        ("cp --sparse=always disk image".to_owned(), Raw, None),
        (convert("qcow2 -c"), Qcow2, None),
        (convert("vmdk"), Vmdk, None),
        (convert("vmdk -o subformat=streamOptimized"), Vmdk, None),
        (convert("vdi"), Vdi, None),
        (convert("vhdx"), Vhdx, None),
        (convert("vpc -o force_size"), Vhd, None),
        (convert("vpc -o force_size,subformat=fixed"), Vhd, None),
        ("gzip -1 < disk > image".to_owned(), Raw, Some(Gzip)),
        ("bzip2 -1 < disk > image".to_owned(), Raw, Some(Bzip2)),
        ("zstd -1 < disk > image".to_owned(), Raw, Some(Zstd)),
        (convert("qcow2") + "; xz -0 image; mv image.xz image", Qcow2, Some(Xz)),
    ];
    for (script, kind, compression) in cases {
        fixture.sh(&format!("rm -f image; {script}"));
        let counter = Counter::new(u64::MAX);
        let (file, mut stream) = (fixture.open("image"), fixture.open("image"));
        let limits = Limits { progress: Some(&counter), ..Limits::default() };
        for (source, limits) in
            [(Source::File(&file), limits), (Source::Stream(&mut stream), Limits::default())]
        {
            let (imported, content) = fixture.run(source, limits).expect(&script);
            assert_eq!((imported.kind, imported.compression), (kind, compression), "{script}");
            assert!(content == fixture.disk, "{script}");
        }
        let bytes = file.metadata().unwrap().len();
        assert_eq!((counter.total.into_inner(), counter.done.into_inner()), (bytes, bytes), "{script}");
    }
}

#[test]
fn an_image_that_needs_other_files_is_refused() {
    let fixture = Fixture::new();
    fixture.sh("qemu-img convert -O vmdk disk parent.vmdk");
    let patch = |format: &str, at: u32| {
        format!(
            "qemu-img convert -O {format} disk image; printf '\\4' | dd of=image bs=1 seek={at} conv=notrunc"
        )
    };
    for (script, what) in [
        ("qemu-img create -f qcow2 -b disk -F raw image".to_owned(), "backing file"),
        ("qemu-img create -f qcow2 -b disk -F raw x; gzip < x > image".to_owned(), "backing file"),
        ("qemu-img create -f qcow2 -o data_file=data image 1M".to_owned(), "data file"),
        ("qemu-img create -f vmdk -b parent.vmdk -F vmdk image".to_owned(), "parent image"),
        ("qemu-img create -f vmdk -o subformat=monolithicFlat image 1M".to_owned(), "vmdk extent"),
        (
            "qemu-img create -f vmdk -o subformat=twoGbMaxExtentSparse s 1M; mv s-s001 image".to_owned(),
            "vmdk descriptor",
        ),
        // A sparse file without a capacity is only a descriptor.
        (
            "cp parent.vmdk image; dd if=/dev/zero of=image bs=1 seek=12 count=8 conv=notrunc".to_owned(),
            "vmdk extent",
        ),
        (patch("vpc", 63), "parent image"),
        (patch("vdi", 76), "parent image"),
    ] {
        let message = fixture.refusal(&script);
        assert!(message.contains(&format!("refers to another file (a {what})")), "{script}: {message}");
    }
}

/// `qemu-img convert` alone fills the missing end of a qcow2, vmdk or vdi image with zeros.
#[test]
fn a_truncated_download_is_refused() {
    let fixture = Fixture::new();
    let converted = ["qcow2", "vmdk", "vdi"].map(|format| format!("qemu-img convert -O {format} disk image"));
    let compressed = ["gzip -1", "xz -0", "zstd -1"].map(|program| format!("{program} < disk > image"));
    let raw = "cp disk image; echo 'label: dos\n,' | sfdisk -q --no-tell-kernel image".to_owned();
    for script in converted.iter().chain(&compressed).chain([&raw]) {
        let message = fixture.refusal(&format!("{script}; truncate -s -128K image"));
        assert!(
            message.contains("incomplete or damaged") && message.contains("checksum"),
            "{script}: {message}"
        );
    }
    for format in ["vpc", "vhdx"] {
        let message =
            fixture.refusal(&format!("qemu-img convert -O {format} disk image; truncate -s 1500K image"));
        assert!(message.contains("qemu-img"), "{message}");
    }
    assert!(fixture.refusal(": > image").contains("has 0 bytes"));
}

#[test]
fn other_files_are_named_with_a_command_that_helps() {
    let fixture = Fixture::new();
    for (script, named, hint) in [
        ("tar cf image disk", "format tar or OVA:", "-xvf 'my image'"),
        ("tar czf image disk", "tar or OVA, compressed with gzip", "-xvf 'my image'"),
        (
            "gzip -1 < disk | xz -0 > image",
            "gzip, compressed with xz",
            "`xz -dc 'my image' > 'my image.img'`",
        ),
        ("printf 'PK\\3\\4' > image", "format zip", "`unzip 'my image'`"),
        ("qemu-img create -f qed image 1M", "format qed", "-f qed -O qcow2 'my image' 'my image.qcow2'"),
        ("echo '<!DOCTYPE html>' > image", "format HTML", "web page"),
        ("xorriso -as mkisofs -o image disk", "format ISO", "--iso 'my image'"),
    ] {
        let message = fixture.refusal(script);
        assert!(message.contains(named) && message.contains(hint), "{script}: {message}");
    }
    check_iso(&fixture.open("image"), Path::new("image")).unwrap();
    fixture.sh("head -c 1M image > short; gzip -1 < disk > disk.gz");
    assert!(matches!(check_iso(&fixture.open("short"), Path::new("a")), Err(ImportError::Damaged { .. })));
    assert!(matches!(check_iso(&fixture.open("disk"), Path::new("a")), Err(ImportError::Format { .. })));
    check_unconverted(&fixture.dir.path().join("disk")).unwrap();
    let hint = check_unconverted(&fixture.dir.path().join("disk.gz")).unwrap_err().hint().unwrap();
    fixture.sh(hint.split('`').nth(1).unwrap());
    assert!(fs::read(fixture.dir.path().join("disk.img")).unwrap() == fixture.disk);
}

#[test]
fn limits_and_cancellation_leave_nothing() {
    let fixture = Fixture::new();
    fixture.sh("gzip -1 < disk > gzip; qemu-img convert -O qcow2 disk qcow2");
    for name in ["disk", "gzip", "qcow2"] {
        let error = |limits| fixture.run(Source::File(&fixture.open(name)), limits).map(drop).unwrap_err();
        let small = error(Limits { disk_bytes_max: Some(2 << 20), ..Limits::default() });
        assert!(matches!(small, ImportError::TooLarge { .. }), "{name}: {small}");
        let full = error(Limits { free_bytes_min: u64::MAX, ..Limits::default() });
        assert!(matches!(full, ImportError::NoSpace { .. }), "{name}: {full}");
        let counter = Counter::new(1);
        let cancelled = error(Limits { progress: Some(&counter), ..Limits::default() });
        assert!(matches!(cancelled, ImportError::Cancelled), "{name}: {cancelled}");
    }
    let limits = Limits { disk_bytes_max: Some(8 << 20), ..Limits::default() };
    let endless = fixture.run(Source::Stream(&mut io::repeat(0)), limits);
    assert!(matches!(endless, Err(ImportError::TooLarge { .. })));
    // Reading a directory fails.
    let broken = fixture.run(Source::Stream(&mut fixture.open("disk").chain(fixture.open("."))), limits);
    assert!(matches!(broken, Err(ImportError::Failed { .. })));
    let existing = fixture.dir.path().join("gzip");
    assert!(import(Source::File(&fixture.open("disk")), &Import::new(Path::new("disk"), &existing)).is_err());
    assert_eq!(identify(&fixture.open("gzip")).unwrap(), FileKind::Gzip);
}

#[test]
fn the_firmware_follows_from_the_boot_loaders() {
    let fixture = Fixture::new();
    let support = |script: &str| {
        fixture.sh(&format!("rm -f image; {script}"));
        let BootSupport { bios, uefi } = boot_support(&fixture.open("image")).unwrap();
        (bios, uefi)
    };
    let grub = "21686148-6449-6E6F-744E-656564454649";
    for (code, table, expected) in [
        ("", "label: dos\n,".to_owned(), (false, false)),
        ("code", "label: dos\n,,L,*".to_owned(), (true, false)),
        ("code", "label: dos\n,,U,*".to_owned(), (false, true)),
        ("code", "label: gpt\n,1M,U\n,".to_owned(), (false, true)),
        ("code", format!("label: gpt\n,1M,{grub}\n,"), (true, false)),
        ("code", format!("label: gpt\n,1M,{grub}\n,,U"), (true, true)),
        ("code", "label: gpt\nattrs=LegacyBIOSBootable".to_owned(), (true, false)),
    ] {
        let script = format!(
            "cp disk image; echo '{table}' | sfdisk -q --no-tell-kernel image; \
             printf '{code}' | dd of=image conv=notrunc"
        );
        assert_eq!(support(&script), expected, "{table}");
    }
    fixture.sh("mkdir cd; head -c 4096 disk > cd/bios; cp cd/bios cd/efi");
    for (options, expected) in [
        ("", (false, false)),
        ("-b bios -no-emul-boot", (true, false)),
        ("-e efi -no-emul-boot", (false, true)),
        ("-b bios -no-emul-boot -eltorito-alt-boot -e efi -no-emul-boot", (true, true)),
    ] {
        assert_eq!(support(&format!("xorriso -as mkisofs {options} -o image cd")), expected, "{options}");
    }
}

proptest! {
    #[test]
    fn any_header_is_classified_without_a_panic(
        magic in prop::sample::select(vec![&b"QFI\xfb\0\0\0\x03"[..], b"KDMV", b"conectix", b"<<< ", b""]),
        rest in prop::collection::vec(prop_oneof![Just(0_u8), any::<u8>()], 0..600),
    ) {
        let head = [magic, &rest].concat();
        let kind = FileKind::of_head(&head);
        let result = check_standalone(kind, &head, Path::new("image"));
        prop_assert!(magic.is_empty() || kind.driver().is_some());
        // Random bytes never contain the descriptor that a vmdk image needs.
        prop_assert!(kind != FileKind::Vmdk || result.is_err());
    }
}
