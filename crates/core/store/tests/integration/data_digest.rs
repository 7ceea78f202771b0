//! The digest by which a backup names a state.

use crate::world::{World, delete, nested, put};
use api::pb::etcdserverpb as pb;
use store::Options;

fn capturing(min_lease_ttl: i64) -> Options {
    Options { capture_writes: true, min_lease_ttl, ..Options::default() }
}

fn digest(world: &mut World) -> u64 {
    world.publish().0.point().digest
}

fn grant(world: &mut World, id: i64, ttl: i64) {
    world.apply(|r| r.lease_grant = Some(pb::LeaseGrantRequest { id, ttl })).unwrap();
}

#[test]
fn digest_is_the_same_after_a_compaction_and_when_it_is_recomputed() {
    let mut world = World::new(capturing(1));

    for round in 1..40 {
        for n in 0..round {
            world.put(&format!("k{}", n * round % 50), format!("{round}")).unwrap();
        }
        world.txn(vec![put("twice", "a"), nested(put("twice", "b"))]).unwrap();
        world.txn(vec![delete("k1", &format!("k{}", round % 4))]).unwrap();
        grant(&mut world, round, 3 * round);
        if round % 3 == 0 {
            let revoke = pb::LeaseRevokeRequest { id: round - 1 };
            world.apply(|r| r.lease_revoke = Some(revoke)).unwrap();
        }

        let before = digest(&mut world);
        match round % 4 {
            0 => world.compact(world.store.revision().0),
            1 => world = world.restart(capturing(round)),
            2 => world.flush(),
            _ => {}
        }
        assert_eq!(digest(&mut world), before, "round {round}");
    }
}

#[test]
fn digest_covers_values_leases_and_users() {
    let changes: [fn(&mut World); 7] = [
        |_| {},
        |world| assert!(world.put("k", "a").is_ok()),
        |world| assert!(world.put("k", "b").is_ok()),
        |world| grant(world, 1, 100),
        |world| grant(world, 1, 200),
        |world| grant(world, 2, 200),
        |world| {
            let role = pb::AuthRoleAddRequest { name: "role".into() };
            world.apply(|r| r.auth_role_add = Some(role)).unwrap();
        },
    ];

    let digests = changes.map(|change| {
        let mut world = World::new(capturing(1));
        change(&mut world);
        digest(&mut world)
    });
    assert_eq!(std::collections::BTreeSet::from(digests).len(), digests.len());
}

/// Backups store the digest, so a restore would refuse them if it changed.
#[test]
fn digest_is_unchanged() {
    let mut world = World::new(capturing(1));
    world.put("k", "v").unwrap();
    grant(&mut world, 1, 100);

    assert_eq!(digest(&mut world), 12_005_521_855_757_813_585);
}
