//! Compares the echo service of one guest on the LAN, behind the gateway, and under plain QEMU on the same bridge.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::process::Command;
use std::time::{Duration, Instant};

use serde_json::json;
use sustain_testkit::process::Process;
use sustain_testkit::report::percentile;

use super::{GUEST, LAN, sh, start};
use crate::connections::echo::Echo;
use crate::connections::service::{ECHO, NAME, NODES, TIMEOUT, echo_options};
use crate::layouts::in_namespaces;
use crate::support::{guest, noise};

const ROUNDS: u64 = 5;
const REQUESTS: usize = 100;
const STREAM_BYTES: usize = 4 << 20;

const PLAIN: &str = "-machine q35 -m 128 -nodefaults -display none -serial stdio -kernel vmlinuz \
    -initrd initramfs.cpio.gz -netdev tap,id=net,ifname=plain,script=no,downscript=no \
    -device virtio-net-pci,netdev=net,romfile=";

fn latencies_ms(server: SocketAddr) -> Vec<f64> {
    let mut echo = Echo::connect(server).unwrap();
    let request = |_| {
        std::thread::sleep(Duration::from_millis(20));
        let began = Instant::now();
        echo.exchange(b"x").unwrap();
        began.elapsed().as_secs_f64() * 1e3
    };
    (0..REQUESTS).map(request).collect()
}

/// The rate at which new random data passes through the guest, in each direction.
fn megabits(server: SocketAddr, seed: u64) -> f64 {
    let data = noise(seed, STREAM_BYTES);
    let stream = TcpStream::connect(server).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    let expected = (stream.local_addr().unwrap().to_string().len() + 1 + STREAM_BYTES) as u64;
    let began = Instant::now();
    std::thread::scope(|scope| {
        scope.spawn(|| (&stream).write_all(&data).unwrap());
        assert_eq!(io::copy(&mut (&stream).take(expected), &mut io::sink()).unwrap(), expected);
    });
    STREAM_BYTES as f64 / 125e3 / began.elapsed().as_secs_f64()
}

#[test]
#[ignore = "make bench-lan runs it"]
fn guest_latency_and_throughput() {
    in_namespaces(|| {
        let (service, _dhcp) = start(&std::env::var("SUSTAIN_BENCH_SNAPCTL").unwrap(), [Some("eth0"); NODES]);
        let mut usual = echo_options();
        // All three guests are measured with the default kernel arguments.
        usual.retain(|option| !option.starts_with("--kernel-args"));
        let mut options = vec!["--accel", sustain_testkit::accel::name(), "--cpu=qemu64"];
        options.extend(usual.iter().map(String::as_str));
        service.run(&[&["service", "create", "forwarded"], &options[..]].concat());
        let options = Vec::from_iter(options.into_iter().take_while(|word| *word != "--forward").chain(LAN));
        service.run(&[&["service", "create", NAME], &options[..]].concat());
        service.shell(&format!("ip address flush dev eth0 scope global; ip address add {GUEST}/24 dev eth0"));
        sh(
            "ip tuntap add plain mode tap; ip link set plain master bridge up; ip address add 10.0.2.2/24 dev bridge",
        );
        let mut qemu = Command::new("qemu-system-x86_64");
        qemu.current_dir(guest())
            .args(PLAIN.split_whitespace())
            .args(["-accel", sustain_testkit::accel::qemu_argument()])
            .args(["-append", sustain_vmdriver::KERNEL_ARGS_PORTABLE]);
        let _qemu = Process::start_logged(&mut qemu, &service.directory().join("plain.log")).unwrap();

        let servers = [
            ("lan", (GUEST, 7).into()),
            ("gateway", service.entry(0, ECHO)),
            ("plain", ([10, 0, 2, 15], 7).into()),
        ];
        for (name, server) in servers {
            service.until(name, || Echo::connect(server).ok());
            megabits(server, ROUNDS);
        }
        let mut samples = servers.map(|_| (Vec::new(), Vec::new()));
        for round in 0..ROUNDS {
            for ((_, server), (latencies, rates)) in servers.iter().zip(&mut samples) {
                latencies.extend(latencies_ms(*server));
                rates.push(megabits(*server, round));
            }
        }
        let mut report = json!({});
        for ((name, _), (latencies, rates)) in servers.iter().zip(&samples) {
            report[name] = json!({
                "ms_median": percentile(latencies, 50),
                "ms_p99": percentile(latencies, 99),
                "ms_worst": percentile(latencies, 100),
                "megabits_median": percentile(rates, 50),
                "megabits_worst": rates.iter().copied().reduce(f64::min),
            });
        }
        println!("{report}");
    });
}
