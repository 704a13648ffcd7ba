//! An SMTP connection that carries several messages.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

pub(super) struct Smtp<'a> {
    stream: BufReader<TcpStream>,
    on_reply: &'a dyn Fn(),
}

impl<'a> Smtp<'a> {
    /// Connects and reads the greeting. `timeout` applies to each response, after which `on_reply` is called.
    pub(super) fn open(server: SocketAddr, timeout: Duration, on_reply: &'a dyn Fn()) -> io::Result<Self> {
        let stream = TcpStream::connect_timeout(&server, timeout)?;
        stream.set_read_timeout(Some(timeout))?;
        let mut smtp = Self { stream: BufReader::new(stream), on_reply };
        smtp.expect("220").map(|()| smtp)
    }

    /// Succeeds only if the server has accepted the message.
    pub(super) fn send(&mut self, value: usize) -> io::Result<()> {
        self.request("MAIL FROM:<test@example.org>", "250")?;
        self.request("RCPT TO:<inbox@db.test>", "250")?;
        self.request("DATA", "354")?;
        let head = format!("Message-ID: <{value}@checker.test>\r\nSubject: number {value}");
        self.request(&format!("{head}\r\n\r\n{}\r\n.", "some text ".repeat(50)), "250")
    }

    /// Requires that the server closes the connection in order.
    pub(super) fn quit(mut self) -> io::Result<()> {
        self.request("QUIT", "221")?;
        if self.stream.read(&mut [0])? == 0 {
            Ok(())
        } else {
            Err(io::Error::other("data after the last response"))
        }
    }

    pub(super) fn request(&mut self, command: &str, code: &str) -> io::Result<()> {
        self.stream.get_mut().write_all(format!("{command}\r\n").as_bytes())?;
        self.expect(code)
    }

    fn expect(&mut self, code: &str) -> io::Result<()> {
        let mut line = String::new();
        self.stream.read_line(&mut line)?;
        if line.starts_with(code) {
            (self.on_reply)();
            Ok(())
        } else {
            Err(io::Error::other(format!("{line:?} instead of {code}")))
        }
    }
}
