//! Takes the place of Docker's socket, and reports an event every second.

use std::io::{self, Write};
use std::os::unix::net::UnixListener;
use std::time::Duration;

fn main() -> io::Result<()> {
    let listener = UnixListener::bind("/run/docker.sock")?;
    loop {
        let (mut stream, _) = listener.accept()?;
        while stream.write_all(b"{}\n").is_ok() {
            std::thread::sleep(Duration::from_secs(1));
        }
    }
}
