//! The clock of a Debian guest under continuous snapshots, as a client sees it.

use std::io::{self, Read};
use std::time::{Duration, Instant};

use sustain_vmdriver::{GuestCommand, PortForward, SnapshotScope, Vm, VmDriver};

use crate::clock_client::{ClockClient, TOLERANCE_MS, pause, wait_for};
use crate::fixture::{self, Fixture, run};
use crate::support::Regions;

/// Serves what the small guest serves at `/clock`.
const SERVER: &str = r#"setsid perl -MIO::Socket::INET -e '
    sub ms { my $time = pack "x16"; syscall 228, $_[0], $time; my ($s, $ns) = unpack "q2", $time; $s * 1e3 + $ns / 1e6 }
    $listener = IO::Socket::INET->new(LocalPort => 8080, Listen => 5) or die;
    fork and exit;
    setpriority 0, 0, -20;
    while ($client = $listener->accept) {
        1 while <$client> =~ /\S/;
        do { ($uptime, $wall) = (ms(1), ms(0)) } while ms(1) - $uptime > 1;
        printf $client qq(HTTP/1.1 200 OK\r\n\r\n{"wall_ms":%d,"base_ms":%d}), $wall, $wall - $uptime;
        close $client;
    }' & wait $!"#;

#[test]
#[ignore = "needs the mail guest and minutes; make test-mail runs it"]
fn the_clock_stays_within_the_tolerance_and_is_never_set_back() {
    let fixture = Fixture::new();
    let mut spec = fixture.spec();
    spec.forwards.push(PortForward { host: "127.0.0.1:0".parse().unwrap(), guest_port: 8080 });
    let mut vm = fixture::driver().start(&spec, &fixture.path("first")).unwrap();
    fixture::server(&*vm).wait_for_banner();
    let agent = fixture::wait_for_agent(&mut *vm);
    run(&*agent, SERVER);
    let mut client = ClockClient::new(0);
    pause(&mut *vm, Duration::from_secs(5));
    client.wait_for_correction(&mut *vm, "a pause of 5 s");
    observe(&mut *vm, &mut client, "idle");

    // Keeps the agent busy, as the import of a large archive does.
    let upload = std::thread::spawn(move || {
        let (program, deadline) = ("true".to_owned(), Duration::from_secs(600));
        let command = GuestCommand { program, arguments: Vec::new(), environment: Vec::new(), deadline };
        agent.run(&command, &mut io::repeat(0).take(1 << 30), &mut io::sink())
    });
    observe(&mut *vm, &mut client, "during an upload");
    assert!(!upload.is_finished());

    let mut regions = Regions::default();
    vm.snapshot(SnapshotScope::Whole, &mut regions).unwrap();
    vm.stop().unwrap();
    upload.join().unwrap().unwrap_err();
    let mut vm = fixture::restore(&spec, regions, &fixture.path("second"));
    println!("{:?}", fixture::wait_for_wake(&mut *vm));
    client.wait_for_correction(&mut *vm, "a restore");

    run(&*fixture::wait_for_agent(&mut *vm), "date -s '+10 minutes'");
    let warning = wait_for(&mut *vm, "a warning", |vm| vm.clock_warning());
    assert!(warning.contains("ahead"), "{warning}");
    assert!(client.offset_ms(&mut *vm) > 590_000);
    vm.stop().unwrap();
}

/// Takes 30 snapshots, a second apart, and reads the clock in between.
fn observe(vm: &mut dyn Vm, client: &mut ClockClient, what: &str) {
    let mut offsets = Vec::new();
    for _ in 0..30 {
        // Together these exceed the tolerance on any machine.
        pause(vm, Duration::from_millis(10));
        let started = Instant::now();
        while started.elapsed() < Duration::from_secs(1) {
            offsets.push(client.offset_ms(vm));
            std::thread::sleep(Duration::from_millis(200));
        }
    }
    let (min, max) = (offsets.iter().min().unwrap(), offsets.iter().max().unwrap());
    println!("{what}: {min:+} to {max:+} ms in {} readings", offsets.len());
    assert!(-min <= TOLERANCE_MS && *max <= TOLERANCE_MS, "{offsets:?}");
    assert_eq!(vm.clock_warning(), None);
}
