//! `snapctl service clone`: creates a service that boots from the disk of another service's snapshot.

use std::io::{self, Cursor, Read};
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use sustain_base::error_chain;
use sustain_node::admin::access::ExportCall;
use sustain_node::config::{BootFile, ServiceOptions, ServiceSpec};
use sustain_node::operations::Failure;
use sustain_node::{exit, routes};
use sustain_proto::limits::CHUNK_BYTES;
use sustain_proto::{Region, ServiceName, chunk_bytes_at};
use sustain_store::{ReadError, SnapshotReader};
use sustain_vmdriver::REGION_DISK;

use super::boot_files::{Contents, Source};
use super::changed::editable;
use super::create::create_copy;
use super::forward::{self, ForwardArg};
use crate::client::Client;
use crate::commands::archive::source::{ArchiveSource, Located};
use crate::commands::files::opened::Opened;
use crate::commands::files::revision::has_shares;
use crate::exit_codes::EXIT_CODES;
use crate::output::Output;
use crate::target::Selection;
use crate::{snapshot_name, text};

/// Run a past state of a service beside the present one
///
/// The new service boots from the snapshot's disk, as after a power cut. It has no forwards, hostnames, hook or
/// outbound access unless they are given, so that it sends no mail twice. It has a key of its own, and therefore its
/// own copy of the data. Deleting either service leaves the other whole.
///
/// Example: snapctl service clone 'cal@1d ago' cal-old --forward 8443:443
#[derive(Debug, Args)]
#[command(after_help = EXIT_CODES)]
pub(crate) struct CloneArgs {
    #[arg(help = snapshot_name::HELP)]
    snapshot: String,

    /// Name of the new service
    name: ServiceName,

    /// Forward a port of the nodes to the clone, as for `service create` (can be repeated)
    #[arg(long = "forward", value_name = "[HOST:]GUEST")]
    forwards: Vec<ForwardArg>,

    /// Let the clone open outbound connections
    #[arg(long)]
    outbound: bool,

    /// Wait this long for the first snapshot to become durable, and exit with 3 after that
    #[arg(long, value_name = "TIME", default_value = "1h", value_parser = crate::sizes::timeout)]
    timeout: Duration,

    #[command(flatten)]
    archive: ArchiveSource,
}

/// The bytes of one region of a snapshot.
struct RegionContents {
    reader: Arc<SnapshotReader>,
    region: Region,
    /// The position of the next chunk.
    position: u64,
    /// What is left of the chunk before it.
    chunk: Cursor<Vec<u8>>,
}

fn unreadable(error: ReadError) -> io::Error {
    io::Error::other(error_chain(&error))
}

impl RegionContents {
    fn offset_of(&self, position: u64) -> u64 {
        self.region.bytes.min(position.saturating_mul(CHUNK_BYTES as u64))
    }

    fn is_between_chunks(&self) -> bool {
        self.chunk.position() == self.chunk.get_ref().len() as u64
    }
}

impl Read for RegionContents {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.is_between_chunks() && self.offset_of(self.position) < self.region.bytes {
            let name = &self.region.name;
            let mut chunk = vec![0; chunk_bytes_at(self.region.bytes, self.position)];
            self.reader.read_chunk(name, self.position, &mut chunk).map_err(unreadable)?;
            self.reader.check_intact(name, self.position, &chunk, 0..chunk.len()).map_err(unreadable)?;
            self.chunk = Cursor::new(chunk);
            self.position += 1;
        }
        self.chunk.read(buffer)
    }
}

impl Contents for RegionContents {
    fn skip_hole(&mut self) -> io::Result<u64> {
        if !self.is_between_chunks() {
            return Ok(0);
        }
        let start = self.offset_of(self.position);
        let next = self.reader.next_data(&self.region.name, self.position).map_err(unreadable)?;
        self.position = next.unwrap_or(self.region.bytes.div_ceil(CHUNK_BYTES as u64));
        Ok(self.offset_of(self.position) - start)
    }
}

impl CloneArgs {
    /// Removes everything with which the clone would reach, or be taken for, its original.
    fn isolate(&self, spec: &mut ServiceSpec) {
        let (tcp, udp) = forward::by_protocol(&self.forwards);
        let mut proxy_protocol = std::mem::take(&mut spec.options.proxy_protocol);
        proxy_protocol.retain(|port| tcp.iter().any(|forward| forward.guest_port == *port));
        spec.options = ServiceOptions {
            public: Some(false),
            lan_mac: None,
            hostnames: Vec::new(),
            shared_ports: Vec::new(),
            udp_forwards: udp,
            proxy_protocol,
            ..spec.options.clone()
        };
        spec.service.name = self.name.clone();
        spec.service.forwards = tcp;
        spec.service.hook = Vec::new();
        spec.service.drill_every = None;
        if let Some(vm) = &mut spec.service.vm {
            vm.outbound = self.outbound;
        }
        // The operator's probe may depend on what the clone cannot reach.
        super::probe::choose(spec, None);
    }
}

/// Opens the regions from which the clone boots, and leaves only those in its settings.
fn sources(spec: &mut ServiceSpec, reader: &Arc<SnapshotReader>) -> Result<Vec<Source>, Failure> {
    let region_of = |file: BootFile| {
        let name = if file == BootFile::Disk { REGION_DISK } else { file.as_str() };
        reader.regions().iter().find(|region| region.name.as_str() == name)
    };
    let service = &reader.manifest().service;
    let label =
        |file: BootFile| region_of(file).map(|_| format!("the {} of {service}", file.as_str()).into());
    let no_disk =
        || Failure::new(exit::USAGE, format!("{service} has no disk from which a clone could boot"));
    let vm = spec.service.vm.as_mut().ok_or_else(no_disk)?;
    let disk = label(BootFile::Disk).ok_or_else(no_disk)?;
    vm.disk = Some(disk);
    vm.kernel = label(BootFile::Kernel);
    vm.initramfs = label(BootFile::Initramfs);
    spec.hardware.cloud_init_seed = label(BootFile::Seed);
    spec.hardware.iso = label(BootFile::Iso);
    let mut sources = Vec::new();
    for (file, path) in spec.boot_files() {
        let Some(region) = region_of(file).cloned() else { continue };
        let contents =
            RegionContents { reader: reader.clone(), region, position: 0, chunk: Cursor::default() };
        sources.push(Source::new(path.clone(), contents.region.bytes, contents));
    }
    Ok(sources)
}

/// Fails if the clone could fill a node's disk, which would endanger the original.
fn check_room(client: &Client, reader: &SnapshotReader) -> Result<(), Failure> {
    let mut data_bytes = 0;
    for region in reader.regions() {
        data_bytes += reader.data_bytes(&region.name).map_err(|error| Failure::of(&error, error.kind()))?;
    }
    for host in client.get(routes::HOSTS)? {
        // This node holds the disk itself until the first snapshot has it.
        let needed_bytes = if host.is_own { 2 * data_bytes } else { data_bytes };
        if let Some(room_bytes) = host.room_bytes.filter(|room_bytes| *room_bytes < needed_bytes) {
            let sizes =
                format!("up to {}, and it has {}", text::bytes(needed_bytes), text::bytes(room_bytes));
            return Err(Failure::new(
                exit::USAGE,
                format!("{} lacks room for the clone: that needs {sizes}", host.name),
            )
            .with_hint("`snapctl restore` and `snapctl cp` get single files without a copy of the rest"));
        }
    }
    Ok(())
}

pub(super) fn run(args: &CloneArgs, selection: &Selection, output: &Output) -> Result<u8, Failure> {
    let client = selection.client()?;
    let Located { scratch: _scratch, target, service, snapshot } =
        args.archive.locate(&args.snapshot, selection, output)?;
    let mut spec = editable(&client, &service)?.spec;
    args.isolate(&mut spec);
    let call = ExportCall::new(service, snapshot, Vec::new());
    let Opened { reader, is_current } = Opened::at(&target, &call, selection, output)?;
    let reader = Arc::new(reader);
    if args.outbound && spec.options.compose && has_shares(&reader)? {
        let what =
            format!("with --outbound, the clone would change the files on the shares of {}", call.service);
        return Err(
            Failure::new(exit::USAGE, what).with_hint("without that option, it reaches no file server")
        );
    }
    let sources = sources(&mut spec, &reader)?;
    client.post(routes::CHECK_SERVICE, &spec)?;
    check_room(&client, &reader)?;
    super::forecast::announce_start(&client, &spec, output);
    if !output.is_json() {
        let time = text::date(&jiff::tz::TimeZone::system(), reader.manifest().time_ms);
        output.message(&format!(
            "cloning snapshot {} of {}, taken {time}",
            reader.snapshot().short(),
            call.service
        ));
    }
    let code = create_copy(&client, spec, sources, args.timeout, output)?;
    Ok(if is_current { code } else { exit::PARTIAL })
}
