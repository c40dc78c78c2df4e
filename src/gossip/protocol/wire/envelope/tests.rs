//! Accepted and rejected datagrams.

use proptest::prelude::*;

use super::*;
use crate::wire::{FOUNDED_DATAGRAM_MAX, OVERHEAD};

const CLUSTER: ClusterId = ClusterId(0x0001_0203_0405_0607_0809_0a0b_0c0d_0e0f);
const ALICE: NodeId = NodeId(0xa11c_e000_0000_0001);
const BOB: NodeId = NodeId(0xb0b0_0000_0000_0002);
const BOOT: Boot = Boot(7);

fn key(byte: u8) -> ClusterKey {
    ClusterKey([byte; 32])
}

fn ring() -> Keyring {
    Keyring::new(KeyId(3), key(0x42))
}

fn sealer_of(node: NodeId, boot: Boot) -> Sealer {
    Sealer::new(CLUSTER, node, boot, &ring())
}

fn sealer() -> Sealer {
    sealer_of(ALICE, BOOT)
}

fn opener() -> Opener {
    Opener::new(CLUSTER, BOB, ring())
}

/// Asserts that `datagram` is rejected for that reason, counted once, and changes no other state.
fn assert_refused(opener: &mut Opener, datagram: &[u8], reason: Rejected) {
    let (senders, total) = (opener.senders.len(), opener.rejections().total());

    assert_eq!(opener.open(datagram), Err(reason));

    assert_eq!(opener.senders.len(), senders);
    assert_eq!(opener.rejections().total(), total + 1);
}

#[test]
fn encrypted_payload_can_be_decrypted() {
    let datagram = sealer().seal(BOB, b"news").unwrap();

    let opened = opener().open(&datagram).unwrap();

    assert_eq!(
        opened,
        OpenedDatagram {
            version: OLDEST,
            from: ALICE,
            boot: BOOT,
            payload: Bytes::from_static(b"news"),
        }
    );
}

#[test]
fn founding_id_is_authenticated_adopted_and_then_required() {
    let founded = |byte| {
        let (mut sealer, founding) = (
            sealer_of(NodeId(u64::from(byte)), BOOT),
            Founding::default(),
        );
        assert!(founding.admit([byte; 8]).is_ok());
        sealer.set_founding(founding);
        sealer.seal(BOB, &[0; PAYLOAD_MAX]).unwrap()
    };
    let (mut with_secret, founding) = (opener(), Founding::default());
    with_secret.set_founding(founding.clone());
    let mut changed = founded(1).to_vec();
    changed[HEADER_LEN] ^= 1;

    assert_refused(&mut with_secret, &changed, Rejected::Forged);
    assert_eq!(founding.id(), None);
    assert_eq!(founded(1).len(), FOUNDED_DATAGRAM_MAX);
    assert!(with_secret.open(&founded(1)).is_ok());
    assert_eq!(founding.mark(), [1; 8]);
    assert!(
        with_secret
            .open(&sealer().seal(BOB, b"no id").unwrap())
            .is_ok()
    );
    assert!(with_secret.open(&founded(2)).is_err());
    assert_eq!(
        with_secret.foreign_allocator(),
        FoundingId::from_bytes([2; 8])
    );
    assert!(opener().open(&founded(1)).is_err());
}

#[test]
fn datagram_has_the_documented_format() {
    let datagram = sealer().seal(BOB, b"golden").unwrap();

    let hex: String = datagram.iter().map(|b| format!("{b:02x}")).collect();

    // Computed with another implementation of HKDF and AES-GCM (pyca/cryptography).
    assert_eq!(
        hex,
        concat!(
            "01",
            "03",
            "a11ce00000000001",
            "00000007",
            "0000000000000001",
            "4fc86710e13dfaf09a8d5b4b12c8501eddf0ece8d932"
        )
    );
}

#[test]
fn encryption_adds_38_bytes_and_a_full_datagram_has_1400() {
    let mut sealer = sealer();

    assert_eq!(OVERHEAD, 38);
    assert_eq!(sealer.seal(BOB, b"").unwrap().len(), OVERHEAD);
    assert_eq!(sealer.seal(BOB, &[0; PAYLOAD_MAX]).unwrap().len(), 1400);
    assert_eq!(
        sealer.seal(BOB, &[0; PAYLOAD_MAX + 1]),
        Err(SealError::TooLong {
            len: PAYLOAD_MAX + 1
        })
    );
}

#[test]
fn truncated_and_modified_datagrams_are_rejected() {
    let datagram = sealer().seal(BOB, b"news").unwrap();
    let mut opener = opener();

    for len in 0..datagram.len() {
        let reason = if len < OVERHEAD {
            Rejected::TooShort
        } else {
            Rejected::Forged
        };
        assert_refused(&mut opener, &datagram[..len], reason);
    }
    for bit in 0..datagram.len() * 8 {
        let mut changed = datagram.to_vec();
        changed[bit / 8] ^= 1 << (bit % 8);
        assert!(opener.open(&changed).is_err(), "bit {bit}");
    }

    assert!(opener.senders.is_empty());
    assert_eq!(opener.open(&datagram).unwrap().from, ALICE);
}

#[test]
fn too_long_datagram_is_rejected() {
    assert_refused(
        &mut opener(),
        &[OLDEST; DATAGRAM_MAX + 1],
        Rejected::TooLong,
    );
}

#[test]
fn replayed_and_too_old_datagrams_are_rejected() {
    let mut sealer = sealer();
    let mut opener = opener();
    let first = sealer.seal(BOB, b"first").unwrap();
    let second = sealer.seal(BOB, b"second").unwrap();

    opener.open(&second).unwrap();
    assert_refused(&mut opener, &second, Rejected::Replayed);
    for _ in 0..1024 {
        opener.open(&sealer.seal(BOB, b"more").unwrap()).unwrap();
    }

    assert_refused(&mut opener, &first, Rejected::Replayed);
    assert_eq!(opener.rejections().replayed, 2);
}

#[test]
fn late_datagram_within_the_window_is_accepted() {
    let mut sealer = sealer();
    let mut opener = opener();
    let late = sealer.seal(BOB, b"late").unwrap();
    opener.open(&sealer.seal(BOB, b"early").unwrap()).unwrap();

    assert!(opener.open(&late).is_ok());
}

#[test]
fn datagram_for_another_key_cluster_receiver_or_version_is_rejected() {
    let wrong_key = Keyring::new(KeyId(3), key(0x43));
    let unknown_key = Keyring::new(KeyId(4), key(0x42));
    let mut opener = opener();
    let sealed_by = |cluster, ring: &Keyring| {
        Sealer::new(cluster, ALICE, BOOT, ring)
            .seal(BOB, b"x")
            .unwrap()
    };
    let elsewhere = sealer().seal(NodeId(99), b"x").unwrap();
    let mut newer = sealer().seal(BOB, b"x").unwrap().to_vec();
    newer[0] = NEWEST + 1;

    assert_refused(
        &mut opener,
        &sealed_by(CLUSTER, &wrong_key),
        Rejected::Forged,
    );
    assert_refused(
        &mut opener,
        &sealed_by(CLUSTER, &unknown_key),
        Rejected::UnknownKey(KeyId(4)),
    );
    assert_refused(
        &mut opener,
        &sealed_by(ClusterId(1), &ring()),
        Rejected::Forged,
    );
    assert_refused(&mut opener, &elsewhere, Rejected::Forged);
    assert_refused(&mut opener, &newer, Rejected::Version(NEWEST + 1));
    assert_eq!(
        *opener.rejections(),
        Rejections {
            forged: 3,
            unknown_key: 1,
            version: 1,
            ..Rejections::default()
        }
    );
}

#[test]
fn reflected_datagram_is_rejected() {
    let mut ours = Opener::new(CLUSTER, ALICE, ring());

    let datagram = sealer().seal(BOB, b"x").unwrap();

    assert_refused(&mut ours, &datagram, Rejected::FromOurselves);
}

#[test]
fn newer_boot_resets_the_window_and_invalidates_the_older_boot() {
    let mut older = sealer_of(ALICE, BOOT);
    let mut newer = sealer_of(ALICE, Boot(8));
    let mut opener = opener();
    for _ in 0..5_000 {
        opener.open(&older.seal(BOB, b"x").unwrap()).unwrap();
    }

    let opened = opener.open(&newer.seal(BOB, b"again").unwrap()).unwrap();

    assert_eq!(opened.boot, Boot(8));
    assert_refused(
        &mut opener,
        &older.seal(BOB, b"x").unwrap(),
        Rejected::OldBoot,
    );
}

#[test]
fn forged_newer_boot_does_not_block_the_sender() {
    let mut honest = sealer();
    let mut opener = opener();
    opener.open(&honest.seal(BOB, b"x").unwrap()).unwrap();
    let mut forged = sealer_of(ALICE, Boot(u32::MAX))
        .seal(BOB, b"x")
        .unwrap()
        .to_vec();
    *forged.last_mut().unwrap() ^= 1;

    assert_refused(&mut opener, &forged, Rejected::Forged);

    assert!(opener.open(&honest.seal(BOB, b"x").unwrap()).is_ok());
}

#[test]
fn key_rotation_loses_no_datagram() {
    let mut sealer = sealer();
    let mut opener = opener();
    let mut rotated = ring();
    rotated.add(KeyId(4), key(0x44));
    opener.open(&sealer.seal(BOB, b"x").unwrap()).unwrap();
    let in_flight = sealer.seal(BOB, b"old key").unwrap();

    opener.set_keyring(rotated.clone());
    rotated.promote(KeyId(4));
    sealer.set_keyring(&rotated);

    assert!(opener.open(&sealer.seal(BOB, b"new key").unwrap()).is_ok());
    assert!(opener.open(&in_flight).is_ok());
    assert_refused(&mut opener, &in_flight, Rejected::Replayed);
}

#[test]
fn reused_key_id_decrypts_only_with_the_new_key() {
    let mut opener = opener();
    let mut sealer = sealer();
    opener.open(&sealer.seal(BOB, b"x").unwrap()).unwrap();

    opener.set_keyring(Keyring::new(KeyId(3), key(0x55)));

    assert_refused(
        &mut opener,
        &sealer.seal(BOB, b"x").unwrap(),
        Rejected::Forged,
    );
    sealer.set_keyring(&Keyring::new(KeyId(3), key(0x55)));
    assert!(opener.open(&sealer.seal(BOB, b"x").unwrap()).is_ok());
}

#[test]
fn longest_silent_sender_is_forgotten_at_the_limit() {
    let mut opener = opener();
    opener.senders_max = 2;
    for node in [1, 2, 1, 3] {
        let mut sealer = sealer_of(NodeId(node), Boot(opener.opened() as u32));
        opener.open(&sealer.seal(BOB, b"x").unwrap()).unwrap();
    }

    let known: Vec<_> = opener.senders.keys().copied().collect();

    assert_eq!(known, [NodeId(1), NodeId(3)]);
}

#[test]
fn sender_whose_key_is_no_longer_cached_keeps_its_replay_window() {
    let mut opener = opener();
    let mut first = sealer_of(NodeId(1_000), Boot(1));
    let replayed = first.seal(BOB, b"x").unwrap();
    opener.open(&replayed).unwrap();

    for node in (2_000..).take(CACHED_SENDERS_MAX) {
        opener
            .open(&sealer_of(NodeId(node), Boot(1)).seal(BOB, b"x").unwrap())
            .unwrap();
    }

    assert!(opener.senders[&NodeId(1_000)].keys.is_empty());
    assert_eq!(opener.open(&replayed).err(), Some(Rejected::Replayed));
    assert!(opener.open(&first.seal(BOB, b"y").unwrap()).is_ok());
}

#[test]
fn exhausted_counter_is_an_error() {
    let mut sealer = sealer();
    sealer.counter = u64::MAX - 1;

    assert!(sealer.seal(BOB, b"last").is_ok());
    assert_eq!(sealer.seal(BOB, b"x"), Err(SealError::Exhausted));
}

proptest! {
    #[test]
    fn random_bytes_are_rejected_without_a_state_change(bytes in proptest::collection::vec(any::<u8>(), 0..1_500)) {
        let mut opener = opener();

        prop_assert!(opener.open(&bytes).is_err());

        prop_assert!(opener.senders.is_empty());
    }

    #[test]
    fn random_bytes_after_a_valid_header_are_rejected(bytes in proptest::collection::vec(any::<u8>(), 16..1_378)) {
        let mut datagram = Vec::new();
        Header { version: OLDEST, key: KeyId(3), sender: ALICE, boot: BOOT, counter: 1, founding: None }.write(&mut datagram);
        datagram.extend_from_slice(&bytes);
        let mut opener = opener();

        prop_assert_eq!(opener.open(&datagram), Err(Rejected::Forged));

        prop_assert!(opener.senders.is_empty());
    }

    #[test]
    fn any_payload_can_be_decrypted(payload in proptest::collection::vec(any::<u8>(), 0..=PAYLOAD_MAX)) {
        let datagram = sealer().seal(BOB, &payload).unwrap();

        prop_assert_eq!(opener().open(&datagram).unwrap().payload, payload);
    }
}

#[test]
fn each_version_is_accepted_only_by_nodes_that_support_it() {
    for version in OLDEST..=NEWEST {
        let datagram = sealer().seal_in(version, BOB, b"news").unwrap();

        let opened = opener().open(&datagram).unwrap();
        assert_eq!(
            (opened.version, &opened.payload[..]),
            (version, &b"news"[..])
        );

        let mut other = datagram.to_vec();
        other[0] = if version == OLDEST { NEWEST } else { OLDEST };
        assert_refused(&mut opener(), &other, Rejected::Forged);
        let mut old = opener().reading_up_to(OLDEST);
        if version > OLDEST {
            assert_refused(&mut old, &datagram, Rejected::Version(version));
        }
    }
}

#[test]
fn sender_can_change_its_version_in_both_directions() {
    let (mut sealer, mut opener) = (sealer(), opener());

    for version in [OLDEST, NEWEST, NEWEST, OLDEST] {
        let datagram = sealer.seal_in(version, BOB, b"x").unwrap();

        assert!(opener.open(&datagram).is_ok());
        assert_refused(&mut opener, &datagram, Rejected::Replayed);
    }
}

#[test]
fn only_keys_of_the_newest_used_version_are_cached() {
    let (mut sealer, mut opener) = (sealer(), opener());
    let mut open = |version| {
        let datagram = sealer.seal_in(version, BOB, b"x").unwrap();
        assert!(opener.open(&datagram).is_ok());
        let keys = &opener.senders[&ALICE].keys;
        (
            keys.iter().map(|key| key.0).collect::<Vec<_>>(),
            keys.capacity(),
        )
    };

    assert_eq!(open(OLDEST), (vec![OLDEST], 1));
    assert_eq!(open(NEWEST), (vec![NEWEST], 1));
    assert_eq!(
        open(OLDEST),
        (vec![NEWEST], 1),
        "a late datagram is accepted too"
    );
}

/// A virtual machine that resumes from a memory snapshot repeats the counters that it has used since.
#[test]
fn repeated_counter_does_not_reveal_the_payload() {
    let payloads = [[0x11; 64], [0x2e; 64]];
    let differences = |version| {
        let [first, second] = payloads.map(|payload| {
            let datagram = sealer().seal_in(version, BOB, &payload).unwrap();
            datagram[HEADER_LEN..][..payload.len()].to_vec()
        });
        let both = first.into_iter().zip(second);
        both.map(|(first, second)| first ^ second)
            .collect::<Vec<u8>>()
    };

    // With AES-GCM, it is the difference of the payloads.
    assert_eq!(differences(2), [0x11 ^ 0x2e; 64]);
    let distinct: std::collections::BTreeSet<u8> = differences(NEWEST).into_iter().collect();
    assert!(distinct.len() > 16, "{distinct:?}");
}
