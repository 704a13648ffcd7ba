//! Runs a program in a pseudoterminal, whose keys and size arrive on standard input.
//!
//! The input is a series of frames: a kind (u8), a length (u16, big-endian) and that many bytes. `cli/src/terminal.rs`
//! writes them.

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::unix::process::ExitStatusExt;
use std::process::Command;
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use crate::sys;

const KEYS: u8 = 0;
/// The rows and the columns, each as a big-endian u16.
const SIZE: u8 = 1;

/// How long the output may continue after the program has ended. A process in the background can keep it open.
const LINGER: Duration = Duration::from_secs(2);

fn take_frame(input: &mut impl Read, mut controller: &File) -> io::Result<()> {
    let mut header = [0; 3];
    input.read_exact(&mut header)?;
    let [kind, length @ ..] = header;
    let mut contents = vec![0; u16::from_be_bytes(length).into()];
    input.read_exact(&mut contents)?;
    match (kind, contents.as_chunks().0) {
        (KEYS, _) => controller.write_all(&contents),
        (SIZE, [rows, columns]) => {
            sys::resize_terminal(controller, u16::from_be_bytes(*rows), u16::from_be_bytes(*columns))
        }
        _ => Ok(()),
    }
}

/// Returns the program's exit code as a shell would. The first frame has the size with which the program starts.
pub(crate) fn run(
    command: &[String],
    mut input: impl Read + Send + 'static,
    mut output: impl Write + Send + 'static,
) -> io::Result<u8> {
    let (controller, terminal) = sys::open_terminal()?;
    take_frame(&mut input, &controller)?;
    let mut child = Command::new("setsid")
        .arg("-c")
        .args(command)
        .stdin(terminal.try_clone()?)
        .stdout(terminal.try_clone()?)
        .stderr(terminal)
        .spawn()?;
    let mut screen = controller.try_clone()?;
    thread::Builder::new().spawn(move || while take_frame(&mut input, &controller).is_ok() {})?;
    let (running, ended) = mpsc::sync_channel::<()>(0);
    thread::Builder::new().spawn(move || {
        let mut buffer = vec![0; 64 << 10];
        // The read fails when no process has the terminal any more.
        while let Ok(count @ 1..) = screen.read(&mut buffer)
            && output.write_all(&buffer[..count]).and_then(|()| output.flush()).is_ok()
        {}
        drop(running);
    })?;
    let status = child.wait()?;
    // Both outcomes end the wait.
    let _ = ended.recv_timeout(LINGER);
    Ok(status.code().unwrap_or_else(|| 128 + status.signal().unwrap_or(0)) as u8)
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader};

    use super::*;

    #[test]
    fn a_program_gets_keys_sizes_and_interruptions() {
        let (input, mut keyboard) = io::pipe().unwrap();
        let (screen, output) = io::pipe().unwrap();
        let script = "trap 'stty size; exit 7' INT; stty -echo; stty size
            read -r a; echo $a; while :; do sleep 0.1; done";
        let command = ["env", "--default-signal=INT", "sh", "-c", script].map(str::to_owned);
        let program = thread::spawn(move || run(&command, input, output));
        let mut lines = BufReader::new(screen).lines().map(Result::unwrap);
        keyboard.write_all(&[SIZE, 0, 4, 0, 24, 1, 0]).unwrap();
        assert_eq!(lines.next().unwrap(), "24 256");
        keyboard.write_all(b"\0\0\x03hi\r").unwrap();
        assert!(lines.any(|line| line == "hi"));
        keyboard.write_all(&[9, 0, 1, 0, SIZE, 0, 4, 0, 50, 0, 99, KEYS, 0, 1, 3]).unwrap();
        assert!(lines.any(|line| line.ends_with("50 99")));
        assert_eq!(program.join().unwrap().unwrap(), 7);
    }
}
