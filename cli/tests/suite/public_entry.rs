//! A witness as the public entry node of two PCs.

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::time::Duration;

use rustix::process::Signal;

use crate::cluster::Cluster;
use crate::counter::{Counter, PORT, SERVICE, SYNC, TIMEOUT};

const WITNESS: usize = 2;
const ECHO_PORT: u16 = 7007;

fn wait_for_status(counter: &Counter, node: usize, key: &str, text: &str) {
    let has_text = || Some(counter.admin(node, "/v1/status").ok()?[key].to_string().contains(text));
    counter.until(text, || has_text()?.then_some(()));
}

fn wait_for_both_pcs(counter: &Counter) {
    for node in 0..WITNESS {
        wait_for_status(counter, node, "verdicts", "survives the loss of any one node");
    }
}

fn read_line(client: &mut BufReader<TcpStream>, counter: &Counter) -> String {
    let mut line = String::new();
    client.read_line(&mut line).unwrap_or_else(|error| panic!("{error}\n{}", counter.logs()));
    line
}

fn expect_datagram_echo(counter: &Counter, echo: SocketAddr) {
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    socket.set_read_timeout(Some(Duration::from_secs(1))).unwrap();
    counter.until("the echo of a datagram", || {
        let mut reply = [0; 128];
        socket.send_to(b"ping", echo).ok()?;
        let bytes = socket.recv(&mut reply).ok()?;
        reply[..bytes].ends_with(b"ping").then_some(())
    });
}

#[test]
#[ignore = "make test-sync runs it"]
fn guest_keeps_a_connection_through_a_witness_that_opens_only_the_listed_ports() {
    let mut cluster = Cluster::start(2, &[]);
    let witness = cluster.join_node(0, &["--public-entry", &format!("{ECHO_PORT},4430,{PORT}")]);
    let config = fs::read_to_string(cluster.config(WITNESS)).unwrap();
    fs::write(cluster.config(WITNESS), config.replace("public-entry = ", "# public-entry = ")).unwrap();
    cluster.spawn(witness);
    let echo = SocketAddr::from((cluster.address(witness), ECHO_PORT));
    let options = ["--forward", "7007:7", "--forward", "7007:7/udp", "--public", "--accel", "tcg"];
    let mut counter = Counter::create(cluster, 2 * TIMEOUT, &[&SYNC[..], &options].concat());
    counter.until("the definition at the witness", || {
        counter.at(WITNESS, &["service", "ls"])?.to_string().contains(SERVICE).then_some(())
    });

    let other_program = TcpListener::bind(echo).expect("the port is free without the option");
    let config = fs::read_to_string(counter.config(WITNESS)).unwrap();
    fs::write(counter.config(WITNESS), format!("public-entry = [{ECHO_PORT}, 4430]\n{config}")).unwrap();
    counter.signal(WITNESS, Signal::HUP);
    wait_for_status(&counter, WITNESS, "problems", &format!("cannot listen on {echo}"));
    wait_for_status(&counter, WITNESS, "host_warnings", "No service forwards the public port 4430");
    let warnings = counter.admin(WITNESS, "/v1/status").unwrap()["host_warnings"].to_string();
    assert_eq!(warnings.matches("public port").count(), 1, "{warnings}");
    drop(other_program);
    wait_for_status(&counter, WITNESS, "public_entry", &format!(r#"["{echo}","{echo}/udp"]"#));
    assert!(TcpStream::connect((echo.ip(), PORT)).is_err(), "a port that is not listed is open");
    expect_datagram_echo(&counter, echo);

    let mut client = BufReader::new(TcpStream::connect(echo).unwrap());
    client.get_ref().set_read_timeout(Some(counter.timeout)).unwrap();
    assert_ne!(read_line(&mut client, &counter), "");
    wait_for_both_pcs(&counter);
    let lost = counter.kill_primary();
    client.get_mut().write_all(b"still here\n").unwrap();
    assert_eq!(read_line(&mut client, &counter), "still here\n");
    expect_datagram_echo(&counter, echo);
    let refusal = counter.try_at(WITNESS, &["service", "stop", SERVICE, "--yes"]).unwrap_err().to_string();
    assert!(refusal.contains("lacks the key"), "{refusal}");

    counter.restart(lost);
    wait_for_both_pcs(&counter);
    counter.run(&["service", "stop", SERVICE, "--force", "--yes"]);
    counter.until("the closed TCP port of the stopped service", || TcpStream::connect(echo).err());
    counter.run(&["service", "delete", SERVICE, "--yes"]);
    counter.until("the free UDP port of the deleted service", || UdpSocket::bind(echo).ok());
}

#[test]
fn guest_is_reached_through_an_invited_entry_node_only_at_the_granted_ports() {
    let mut cluster = Cluster::start(2, &[]);
    let entry = cluster.join_node(0, &["--public-entry", &PORT.to_string()]);
    assert!(!cluster.config(WITNESS).with_file_name("cluster.secret").exists());
    cluster.spawn(entry);
    let options = ["--forward", "7007:7", "--forward", "7007:7/udp", "--public", "--accel", "tcg"];
    let mut counter = Counter::create(cluster, 2 * TIMEOUT, &[&SYNC[..], &options].concat());
    let load = counter.load(&[WITNESS]);
    wait_for_both_pcs(&counter);
    let [pc, server] = [1, WITNESS].map(|node| counter.status(node).unwrap()["name"].take());
    counter.run(&["drain", server.as_str().unwrap()]);
    let refusal = counter.try_at(0, &["drain", pc.as_str().unwrap()]).unwrap_err().to_string();
    assert!(refusal.contains("would lose its majority"), "{refusal}");
    counter.run(&["undrain", server.as_str().unwrap()]);
    counter.kill_primary();
    counter.expect_service(&load, &[WITNESS]);

    // Whoever controls the server opens a further port, and calls it an ordinary witness.
    counter.cluster.kill(WITNESS);
    let config = fs::read_to_string(counter.config(WITNESS)).unwrap();
    assert!(
        config.contains("public-entry = [8080]") && config.matches("witness:8080").count() == 1,
        "{config}"
    );
    let config = config.replace("[8080]", "[7007, 8080]").replace("witness:8080", "witness");
    fs::write(counter.config(WITNESS), config).unwrap();
    counter.cluster.spawn(entry);
    counter.expect_service(&load, &[WITNESS]);
    let primary = counter.primary();
    let echo = SocketAddr::from((counter.address(entry), ECHO_PORT));
    let mut client = TcpStream::connect(echo).unwrap();
    assert_eq!(client.read(&mut [0]).unwrap_or(0), 0, "the guest greets through a port that was not granted");
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    socket.send_to(b"ping", echo).unwrap();
    expect_datagram_echo(&counter, (counter.address(primary as u8), ECHO_PORT).into());
    counter.expect_service(&load, &[WITNESS]);
    socket.set_nonblocking(true).unwrap();
    socket.recv(&mut [0; 128]).expect_err("the guest echoes through a port that was not granted");
}
