//! Complete member lists, and the owners of keys.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use tokio::time::timeout;
use weft_protocol::model::Hlc;

use super::{idle, next, wait};
use crate::{Member, MemberList, MemberState, NodeId};

/// A key, its owners, and its owners across zones. A separate program has computed them from the formula in the documentation.
const VECTORS: [(&[u8], &str, &str); 6] = [
    (b"", "n0 web-2 b n1 a web-1", "n0 web-2 b a n1 web-1"),
    (b"a", "a web-1 b n1 n0 web-2", "a web-1 b n1 n0 web-2"),
    (b"7", "a n1 web-2 n0 web-1 b", "a n1 web-2 b n0 web-1"),
    (b"user/42", "web-2 n1 web-1 a n0 b", "web-2 n1 a b web-1 n0"),
    (
        b"gr\xc3\xb6\xc3\x9fe",
        "web-2 a b n0 web-1 n1",
        "web-2 a b n0 web-1 n1",
    ),
    (
        b"\xff\x00",
        "n1 web-1 b web-2 a n0",
        "n1 web-1 b a web-2 n0",
    ),
];

#[test]
fn owners_are_the_same_in_all_releases() {
    let members = ["web-2", "n0", "b", "web-1", "a", "n1"].map(|name| member(name, &name[..1]));
    let list = MemberList::from_iter(members);

    for (key, plain, across) in VECTORS {
        for n in 0..8 {
            let first = |all: &'static str| Vec::from_iter(all.split(' ').take(n));
            assert_eq!(names(list.owners(key, n)), first(plain));
            assert_eq!(names(list.owners_across("zone", key, n)), first(across));
        }
    }
    assert!(MemberList::default().owners("k", 1).is_empty());
}

#[test]
fn new_member_takes_over_only_its_share() {
    let list = |count| {
        MemberList::from_iter((0..count).map(|n| member(&format!("n{n}"), ["a", "b", "c"][n % 3])))
    };
    let (before, after) = (list(9), list(10));
    let mut shares = BTreeMap::<_, u32>::new();

    for key in (0..5_000).map(|key| key.to_string()) {
        *shares.entry(&after.owners(&key, 1)[0].name).or_default() += 1;
        for n in [1, 4] {
            let plain = [&before, &after].map(|list| names(list.owners(&key, n)));
            let across = [&before, &after].map(|list| names(list.owners_across("zone", &key, n)));
            for [before, after] in [plain, across] {
                assert!(
                    after
                        .iter()
                        .all(|name| before.contains(name) || *name == "n9"),
                    "{key}"
                );
            }
        }
        let owners = after.owners_across("zone", &key, 3);
        assert_eq!(
            BTreeSet::from_iter(owners.iter().map(|owner| &owner.labels)).len(),
            3
        );
    }

    assert_eq!(shares.len(), 10);
    assert!(
        shares.values().all(|share| (425..575).contains(share)),
        "{shares:?}"
    );
}

#[test]
fn list_has_the_latest_live_member_of_each_name() {
    let start = |id, time, state| Member {
        id: NodeId(id),
        named_at: Some(Hlc(time)),
        state,
        ..member("a", "")
    };
    let starts = [
        start(3, 1, MemberState::Alive),
        start(1, 2, MemberState::Alive),
        start(2, 3, MemberState::Down),
    ];

    let list = MemberList::from_iter(starts.clone());

    assert_eq!(*list, starts[1..2]);
}

#[test]
fn running_predecessor_gets_the_list_with_its_successor() {
    for seed in 0..10 {
        let twins =
            idle(seed, 3).configure(|number, builder| builder.name(["a", "b", "b"][number]));
        twins.run(async |cluster| {
            // Both start within one second.
            for number in [1, 2] {
                cluster.restart(number);
                drop(cluster.node(number).await);
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
            wait(5).await;

            let successor = cluster.node(2).await.id();
            for number in 0..3 {
                let node = cluster.node(number).await;
                let list = next(&mut node.watch_member_lists()).await;
                assert_eq!((list.len(), list[1].id), (2, successor));
                assert_eq!(list, MemberList::from_iter(node.members().await.unwrap()));
            }
        });
    }
}

#[test]
fn first_list_of_a_new_node_is_complete() {
    for seed in 0..5 {
        let zoned = idle(seed, 6)
            .configure(|number, builder| builder.label("zone", ["a", "b"][number % 2]))
            .configure(|_, builder| builder.label("role", "cache"));
        zoned.run(async |cluster| {
            cluster.delay(Duration::from_millis(200));
            cluster.restart(5);

            let first = next(&mut cluster.node(5).await.watch_member_lists()).await;

            assert_eq!(
                names(&first.with_label("role", "cache")),
                ["n0", "n1", "n2", "n3", "n4", "n5"]
            );
            assert_eq!(names(&first.with_label("zone", "b")), ["n1", "n3", "n5"]);
        });
    }
}

#[test]
fn slow_reader_gets_only_the_newest_list() {
    idle(0, 4).run(async |cluster| {
        let node = cluster.node(0).await;
        let mut lists = node.watch_member_lists();

        cluster.kill(1);
        for round in 0..300 {
            cluster
                .node(2)
                .await
                .set_label("round", &round.to_string())
                .await
                .unwrap();
            tokio::time::sleep(Duration::from_millis(20)).await;
        }

        let newest = next(&mut lists).await;
        assert_eq!(names(&newest), ["n0", "n2", "n3"]);
        assert_eq!(names(&newest.with_label("round", "299")), ["n2"]);
        assert!(
            timeout(Duration::from_secs(30), lists.next())
                .await
                .is_err()
        );
        node.stop().await.unwrap();
        assert_eq!(lists.next().await, None);
    });
}

#[test]
fn lists_follow_a_partition_and_a_restart() {
    idle(0, 3).run(async |cluster| {
        let mut lists = cluster.node(0).await.watch_member_lists();

        cluster.partition(&[0]);
        wait(10).await;
        assert_eq!(names(&next(&mut lists).await), ["n0"]);

        cluster.heal();
        cluster.kill(1);
        cluster.restart(1);
        wait(10).await;
        let healed = next(&mut lists).await;
        assert_eq!(
            (healed.len(), healed[1].id),
            (3, cluster.node(1).await.id())
        );
    });
}

#[test]
fn member_has_its_round_trip_time_which_comparisons_ignore() {
    idle(0, 2).run(async |cluster| {
        let node = cluster.node(0).await;
        let before = node.members().await.unwrap();
        let mut changes = node.watch_members();

        cluster.delay(Duration::from_millis(40));
        wait(60).await;
        cluster.node(1).await.set_label("k", "v").await.unwrap();
        while next(&mut changes).await.labels.is_empty() {}
        cluster.node(1).await.remove_label("k").await.unwrap();

        let changed = next(&mut changes).await;
        let after = node.members().await.unwrap();
        assert_eq!(before, after);
        let list = MemberList::from_iter(after);
        assert_eq!(list[0].rtt, None);
        for rtt in [list[1].rtt, changed.rtt] {
            assert!((80..90).contains(&rtt.unwrap().as_millis()), "{rtt:?}");
        }
    });
}

fn member(name: &str, zone: &str) -> Member {
    Member {
        id: NodeId(1),
        name: name.to_owned(),
        address: ([192, 0, 2, 1], 9338).into(),
        state: MemberState::Alive,
        labels: [("zone".to_owned(), zone.to_owned())].into(),
        rtt: None,
        named_at: None,
    }
}

fn names<'a>(members: impl IntoIterator<Item = &'a Member>) -> Vec<&'a str> {
    members.into_iter().map(|member| &*member.name).collect()
}
