//! The fault checker's light service: an append-only list of numbers in a file.
//!
//! Usage: `server ADDRESS FILE`. Requests and replies are lines: a number is appended and answered with `ok`,
//! and `list` is answered with all numbers.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};

fn main() -> io::Result<()> {
    let arguments: Vec<String> = std::env::args().collect();
    let [_, address, path] = &arguments[..] else {
        return Err(io::Error::other("usage: server ADDRESS FILE"));
    };
    let file = &File::options().create(true).append(true).open(path)?;
    let listener = TcpListener::bind(address)?;
    std::thread::scope(|scope| {
        for client in listener.incoming().flatten() {
            scope.spawn(move || serve(&client, file, path).map_err(|error| eprintln!("client: {error}")));
        }
    });
    Ok(())
}

fn serve(mut client: &TcpStream, mut file: &File, path: &str) -> io::Result<()> {
    for request in BufReader::new(client).lines() {
        let reply = match request?.as_str() {
            "list" => fs::read_to_string(path)? + "\n",
            number => {
                let number: u32 = number.parse().map_err(io::Error::other)?;
                // A 16-byte record never crosses a page, so a concurrent copy sees whole records only.
                file.write_all(format!("{number:16}").as_bytes())?;
                "ok\n".to_owned()
            }
        };
        client.write_all(reply.as_bytes())?;
    }
    Ok(())
}
