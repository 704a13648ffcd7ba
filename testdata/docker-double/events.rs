//! Takes the place of Docker's socket. It reports an event every second, and lists the container `web` in the state
//! that a mounted file names.

use std::io::{self, BufRead, BufReader, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::time::Duration;

const STATE_FILE: &str = "/data/files/project/site/state";

fn containers() -> String {
    let Ok(state) = std::fs::read_to_string(STATE_FILE) else { return "[]".to_owned() };
    let labels = r#"{"com.docker.compose.oneoff":"False","com.docker.compose.service":"web"}"#;
    format!(r#"[{{"Id":"1","Names":["/app-web-1"],"Labels":{labels},"State":"running","Status":"Up ({state})"}}]"#)
}

fn serve(mut stream: &UnixStream) -> io::Result<()> {
    let mut lines = BufReader::new(stream).lines();
    let request = lines.next().transpose()?.unwrap_or_default();
    if !request.starts_with("GET /events") {
        // Closing the socket before the end of the request would reset it.
        lines.next();
        return write!(stream, "HTTP/1.0 200 OK\r\n\r\n{}", containers());
    }
    loop {
        stream.write_all(b"{}\n")?;
        std::thread::sleep(Duration::from_secs(1));
    }
}

fn main() -> io::Result<()> {
    let listener = UnixListener::bind("/run/docker.sock")?;
    loop {
        let (stream, _) = listener.accept()?;
        std::thread::spawn(move || serve(&stream));
    }
}
