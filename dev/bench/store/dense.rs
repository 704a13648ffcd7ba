//! Runs `bench-store` on images without a zero chunk, where skipping holes gives no advantage.

use std::fs::{self, File};
use std::io::Read;
use std::path::Path;
use std::process::Command;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::Value;
use sustain_proto::is_zero;
use sustain_proto::limits::CHUNK_BYTES;
use sustain_testkit::process::output;
use sustain_testkit::report::{Report, Target};

use crate::Outcome;
use crate::options::Options;

const PAGE_BYTES: usize = 4_096;
/// As many as `bench-store` reads.
const STATES: usize = 5;
/// One chunk in this many changes from state to state.
const CHANGED_SHARE: usize = 20;

pub(crate) fn measure(options: &Options, report: &mut Report) -> Outcome<()> {
    let directory = tempfile::tempdir_in(&options.scratch)?;
    let mut data = non_zero_chunks(&options.guest_db.join("disk.raw"), options.pick(usize::MAX, 64 << 20))?;
    let input = format!(
        "the {} MB of non-zero chunks of the database guest's disk; synthetic changes in one chunk of {CHANGED_SHARE}",
        data.len() / 1_000_000
    );
    report.note("input", &input);
    write_states(&mut data, directory.path())?;
    drop(data);
    let mut command = Command::new(std::env::current_exe()?.with_file_name("bench-store"));
    command.arg("--data").arg(directory.path()).arg("--scratch").arg(directory.path().join("scratch"));
    command.arg("--snapctl").arg(&options.snapctl).args([
        "--only-speeds",
        "--rounds",
        options.pick("3", "1"),
    ]);
    let text = output(&mut command)?;
    let (tables, json) = text.trim_end().rsplit_once('\n').ok_or("bench-store printed nothing")?;
    println!("{tables}\n");
    let results: Value = serde_json::from_str(json)?;
    let figure = |name: &str| {
        results[name].as_f64().ok_or_else(|| format!("no {name}: are restic and borg installed?"))
    };
    for (step, aim) in [("first", 4.0), ("later", 7.0), ("gather", 5.0)] {
        report.judge(
            &format!("{step}_times_as_fast"),
            figure(&format!("{step}_ratio"))?,
            Target::AtLeast(aim),
        );
        report.figure(&format!("{step}_times_the_machine_limit"), figure(&format!("{step}_limit_ratio"))?);
    }
    report.figure("later_listed_times_as_fast", figure("later_listed_ratio")?);
    Ok(())
}

fn non_zero_chunks(path: &Path, bytes_max: usize) -> Outcome<Vec<u8>> {
    let (mut file, mut data, mut chunk) = (File::open(path)?, Vec::new(), vec![0; CHUNK_BYTES]);
    for _ in 0..file.metadata()?.len() / CHUNK_BYTES as u64 {
        file.read_exact(&mut chunk)?;
        if !is_zero(&chunk) && data.len() < bytes_max {
            data.extend(&chunk);
        }
    }
    Ok(data)
}

/// Writes the data as the regions of each state. In a changed chunk, up to four pages get the bytes from a random
/// other place, so that they compress like the rest.
fn write_states(data: &mut [u8], directory: &Path) -> Outcome<()> {
    let mut random = StdRng::seed_from_u64(1);
    let third = data.len() / CHUNK_BYTES / 3 * CHUNK_BYTES;
    let regions = [("device", 0..CHUNK_BYTES), ("ram", CHUNK_BYTES..third), ("disk0", third..data.len())];
    for number in 1..=STATES {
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
