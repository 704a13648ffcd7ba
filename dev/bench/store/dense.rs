//! Makes states without a zero chunk, where skipping holes gives no advantage.

use std::fs;
use std::path::Path;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use sustain_proto::limits::CHUNK_BYTES;
use sustain_store::FileSource;

use crate::Outcome;
use crate::states::{COUNT, chunks_with_data};

const PAGE_BYTES: usize = 4_096;
/// One chunk in this many changes from state to state.
const CHANGED_SHARE: usize = 20;

/// Writes states of the non-zero chunks of a disk image into a new directory.
pub(crate) fn write(image: &Path, directory: &Path) -> Outcome<()> {
    let mut data = Vec::new();
    for (_, chunk) in chunks_with_data(&FileSource::open(image)?)? {
        data.extend(chunk);
    }
    fs::create_dir(directory)?;
    write_states(&mut data, directory)
}

/// Writes the data as the regions of each state. In a changed chunk, up to four pages get the bytes from a random
/// other place, so that they compress like the rest.
fn write_states(data: &mut [u8], directory: &Path) -> Outcome<()> {
    let mut random = StdRng::seed_from_u64(1);
    let third = data.len() / CHUNK_BYTES / 3 * CHUNK_BYTES;
    let regions = [("device", 0..CHUNK_BYTES), ("ram", CHUNK_BYTES..third), ("disk0", third..data.len())];
    for number in 1..=COUNT {
        let state = directory.join(number.to_string());
        fs::create_dir(&state)?;
        for (name, region) in regions.clone() {
            let mut list = String::new();
            for chunk in region.clone().step_by(CHUNK_BYTES) {
                if number > 1 && random.random_range(0..CHANGED_SHARE) == 0 {
                    let bytes = random.random_range(1..=4) * PAGE_BYTES;
                    let at = chunk + random.random_range(0..=(CHUNK_BYTES - bytes) / PAGE_BYTES) * PAGE_BYTES;
                    let from = random.random_range(0..data.len() - bytes);
                    data.copy_within(from..from + bytes, at);
                    list += &format!("{} {bytes}\n", at - region.start);
                }
            }
            fs::write(state.join(name), &data[region])?;
            fs::write(state.join(format!("{name}.changed")), list)?;
        }
    }
    Ok(())
}
