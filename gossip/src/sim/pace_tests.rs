//! Simulations of a fast service on a slow link, and of a large rebase.

use super::world::World;
use super::*;

/// Four nodes without faults, each with 10 Mbit/s and a round trip of 40 ms.
fn world(habits: Habits) -> World {
    let calm = Scenario::of_seed(4, Size::Tiny);
    assert!(calm.is_format_2() && calm.mix.count == 0);
    let link =
        Link { delay_ms: 20, jitter_ms: 2, loss: 0.0, duplicated: 0.0, broken: 0.0, bytes_per_s: 1_250_000 };
    let scenario = Scenario {
        nodes: 4,
        tolerance: 1,
        warm: 2,
        others: 0,
        capped: 0,
        has_swim: false,
        link,
        habits,
        ..calm
    };
    let mut world = World::new(scenario, None, 100);
    world.set_up();
    world
}

/// Runs until `until_ms`, and returns the greatest lag that the primary has reported.
fn lag_max_ms(world: &mut World, until_ms: u64) -> u64 {
    let mut worst = 0;
    while world.now_ms < until_ms {
        world.run(world.now_ms + 100);
        assert!(world.violations.is_empty(), "{:?}", world.violations);
        let primary = world.nodes.get_mut(&0).and_then(|node| node.replicator.as_mut()).unwrap();
        let progress = primary.progress(world.now_ms, &world.service_name);
        worst = worst.max(progress.map_or(0, |progress| progress.lag_ms));
    }
    worst
}

#[test]
fn ten_snapshots_a_second_become_durable_at_once() {
    let mut world =
        world(Habits { snapshot_ms: 100, deltas_max: 50, retained: 50, pack_bytes_max: 32 << 10 });
    lag_max_ms(&mut world, 6_000);
    let lag_ms = lag_max_ms(&mut world, 20_000);
    assert!(lag_ms <= 700, "{lag_ms} ms");
}

/// The service writes 5 MB a second. Fetching every snapshot in order would fall behind by three seconds a second.
#[test]
fn slow_uplink_skips_snapshots_and_recovers() {
    let mut world =
        world(Habits { snapshot_ms: 100, deltas_max: 10_000, retained: 10, pack_bytes_max: 512 << 10 });
    world.main.service.fixed_bytes = Some((512 << 10, 512 << 10));
    lag_max_ms(&mut world, 15_000);
    let lag_ms = lag_max_ms(&mut world, 45_000);
    assert!(lag_ms <= 15_000, "{lag_ms} ms");
    world.is_publishing = false;
    lag_max_ms(&mut world, 57_000);
    assert_eq!(lag_max_ms(&mut world, 58_000), 0, "the newest snapshot is durable");
}

/// A rebase that writes 20 MB takes 16 seconds on this link.
#[test]
fn staged_rebase_does_not_delay_durability() {
    let lag_ms = |is_staging| {
        let mut world =
            world(Habits { snapshot_ms: 1_000, deltas_max: 8, retained: 50, pack_bytes_max: 128 << 10 });
        world.main.service.fixed_bytes = Some((128 << 10, 20_000_000));
        world.main.service.is_staging = is_staging;
        lag_max_ms(&mut world, 8_000);
        let first = world.main.service.entries()[0].id;
        let lag_ms = lag_max_ms(&mut world, 70_000);
        assert!(world.main.service.entries().iter().all(|entry| entry.id != first), "the rebase has ended");
        lag_ms
    };
    let (staged, unstaged) = (lag_ms(true), lag_ms(false));
    assert!(staged <= 3_000 && unstaged >= 14_000, "{staged} ms with staging, {unstaged} ms without");
}
