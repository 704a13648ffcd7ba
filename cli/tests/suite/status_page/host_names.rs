//! The names under which the HTTP port answers.

use std::io::{Read, Write};
use std::net::TcpStream;

use super::edit_config;
use crate::cluster::Cluster;
use crate::marks::{enable_http, http_of};

/// Returns the status code and the body.
fn get(cluster: &Cluster, path: &str, host: &str) -> Option<(u16, String)> {
    let mut stream = TcpStream::connect(http_of(cluster, 0)).ok()?;
    write!(stream, "GET {path} HTTP/1.0\r\nHost: {host}\r\n\r\n").ok()?;
    let mut response = String::new();
    stream.read_to_string(&mut response).ok()?;
    let (head, body) = response.split_once("\r\n\r\n")?;
    Some((head.split(' ').nth(1)?.parse().ok()?, body.to_owned()))
}

#[test]
fn a_foreign_name_gets_nothing_but_the_status_of_a_probe() {
    let mut cluster = Cluster::planned(1, &[]);
    enable_http(&cluster);
    cluster.spawn(0);
    cluster.wait("the node", || get(&cluster, "/page/data", "127.0.0.1").filter(|got| got.0 == 200));
    let status = |cluster: &Cluster, path: &str, host: &str| get(cluster, path, host).unwrap().0;
    for host in
        ["evil.example", "node-1.evil.example:7480", "localhost.evil.example", "127.0.0.1.evil.example", ""]
    {
        for path in ["/", "/page/data", "/metrics", "/services/web/mark"] {
            assert_eq!(status(&cluster, path, host), 421, "{host}{path}");
        }
        assert_eq!(status(&cluster, "/healthz", host), 200);
        assert_eq!(get(&cluster, "/readyz?service=web", host), Some((503, String::new())));
    }
    for host in ["192.0.2.1:7480", "[2001:db8::1]:7480", "LocalHost:80", "node-1", "node-1.home.arpa."] {
        assert_eq!(status(&cluster, "/page/data", host), 200, "{host}");
    }
    let events = cluster.admin(0, "/v1/events?after=0&wait_ms=0").unwrap().to_string();
    assert_eq!(events.matches("the name evil.example;").count(), 1, "{events}");

    cluster.kill(0);
    edit_config(&cluster, 0, |text| format!("http-names = ['*.example.org']\n{text}"));
    cluster.spawn(0);
    cluster.wait("the node", || get(&cluster, "/metrics", "status.example.org").filter(|got| got.0 == 200));
    assert_eq!(status(&cluster, "/metrics", "evil.example"), 421);
}
