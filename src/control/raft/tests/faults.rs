//! Raft on a full disk, and after a power failure.

use std::{fs, io::Cursor, time::Duration};

use futures_util::FutureExt;
use openraft::{
    RaftSnapshotBuilder,
    storage::{RaftLogReader, RaftLogStorage, RaftLogStorageExt, RaftStateMachine},
    testing::log_id,
};
use redb::{ReadableTable, TableDefinition, TableHandle};
use tempfile::TempDir;
use tokio::time::sleep;

use super::{
    super::{
        log_store::{COMMITTED, LOG, PURGED, RaftLogStore, STATE, create_tables, log_state},
        peer_logs::PeerLogs,
        state_machine::{AllocatorMachine, AppliedState},
        types::{LogId, SnapshotMeta, Vote},
    },
    cluster::{RaftRig, network},
    disk, entry, log_store,
};
use crate::{
    ProposeError, Role,
    core::{allocator::Allocator, model::NodeId, wire::codec},
    store::{
        FILE_NAME, Store,
        faulty_disk::{FaultyDisk, SurvivingWrites},
    },
    wire::{self, RaftMessage, RaftReply, WireLogId, WireVote},
};

/// The Raft state on disk.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
struct StateOnDisk {
    vote: Option<Vote>,
    log: Vec<LogId>,
    purged: Option<LogId>,
    snapshot: Option<LogId>,
}

/// Simulates a power failure at each disk operation. Acknowledged writes are on disk; the interrupted one is complete or
/// absent.
#[tokio::test]
async fn power_failure_loses_no_acknowledged_vote_or_entry() {
    let directory = tempfile::tempdir().unwrap();
    create_tables(&Store::open(directory.path()).unwrap()).unwrap();
    let fresh = fs::read(directory.path().join(FILE_NAME)).unwrap();
    let whole = FaultyDisk::with_content(fresh.clone());
    let store = whole.store(directory.path()).unwrap();
    let (answered, then) = work(&store).await;
    assert_eq!((then, answered.log.len()), (None, 8));
    drop(store);
    let (mut cut_short, mut undone) = (0, 0);

    for power in 0..whole.operations() {
        let disk = FaultyDisk::with_content(fresh.clone());
        disk.set_operations_until_power_failure(power);
        let (answered, then) = match disk.store(directory.path()) {
            Ok(store) => work(&store).await,
            Err(_dark) => (StateOnDisk::default(), None),
        };
        cut_short += usize::from(then.is_some());
        for kept in [
            SurvivingWrites::All,
            SurvivingWrites::None,
            SurvivingWrites::Alternate,
            SurvivingWrites::Torn,
        ] {
            let disk = disk.after_power_cut(kept);
            let store = disk.store(directory.path()).unwrap();
            let there = inspect(&store).await;

            let is_one_of_two = there == answered || Some(&there) == then.as_ref();
            assert!(
                is_one_of_two,
                "{power}, {kept:?}: {there:?}, {answered:?}, {then:?}"
            );
            undone += usize::from(there == answered && then.is_some());
        }
    }
    assert!(cut_short > 20 && undone > 20, "{cut_short}, {undone}");
}

/// Executes typical writes of a voter until the disk fails. Returns the acknowledged state, and the state after the interrupted
/// write.
async fn work(store: &Store) -> (StateOnDisk, Option<StateOnDisk>) {
    let (mut machine, _shared) = AllocatorMachine::load(store, disk(store)).unwrap();
    let snapshot_end = machine.snapshot_end();
    let mut log = RaftLogStore::new(9, disk(store), snapshot_end, &PeerLogs::default());
    let mut now = StateOnDisk::default();
    macro_rules! then {
        ($work:expr, $change:expr) => {{
            let mut next = now.clone();
            let change: fn(&mut StateOnDisk) = $change;
            change(&mut next);
            if $work.await.is_err() {
                return (now, Some(next));
            }
            now = next;
        }};
    }
    then!(log.save_vote(&Vote::new(1, 2)), |next| next.vote =
        Some(Vote::new(1, 2)));
    then!(log.blocking_append((1..=4).map(entry)), |next| next.log =
        ids(1, 4));
    then!(log.blocking_append((5..=10).map(entry)), |next| next.log =
        ids(1, 10));
    then!(log.truncate(log_id(1, 0, 9)), |next| next.log = ids(1, 8));
    then!(log.save_vote(&Vote::new(7, 1)), |next| next.vote =
        Some(Vote::new(7, 1)));
    machine.apply((1..=3).map(entry)).await.unwrap();
    then!(machine.build_snapshot(), |next| next.snapshot =
        Some(log_id(1, 0, 3)));
    then!(log.purge(log_id(1, 0, 2)), |next| {
        next.log = ids(3, 8);
        next.purged = Some(log_id(1, 0, 2));
    });
    then!(log.blocking_append((9..=10).map(entry)), |next| next.log =
        ids(3, 10));
    (now, None)
}

/// openraft deletes the log before it has installed a received snapshot.
#[tokio::test]
async fn crash_during_the_installation_of_a_snapshot_keeps_the_log() {
    let (directory, disk_file) = disk_with_a_log().await;
    let store = disk_file.store(directory.path()).unwrap();
    let (mut machine, _shared) = AllocatorMachine::load(&store, disk(&store)).unwrap();
    let snapshot_end = machine.snapshot_end();
    let mut log = RaftLogStore::new(9, disk(&store), snapshot_end, &PeerLogs::default());
    let meta = SnapshotMeta {
        last_log_id: Some(log_id(1, 0, 20)),
        ..SnapshotMeta::default()
    };

    let (purged, crashed) = tokio::join!(log.purge(log_id(1, 0, 20)), async {
        sleep(Duration::from_millis(100)).await;
        let crashed = disk_file.after_power_cut(SurvivingWrites::All);
        let snapshot = Box::new(Cursor::new(Allocator::default().snapshot()));
        machine.install_snapshot(&meta, snapshot).await.unwrap();
        crashed
    });

    purged.unwrap();
    let installed = inspect(&store).await;
    assert_eq!(installed.log, []);
    assert_eq!(installed.purged, meta.last_log_id);
    assert_eq!(restart(directory, &crashed).await, (10, 10));
}

#[tokio::test]
async fn log_is_kept_if_the_installation_of_a_snapshot_fails() {
    let (directory, disk_file) = disk_with_a_log().await;
    let store = disk_file.store(directory.path()).unwrap();
    let (machine, _shared) = AllocatorMachine::load(&store, disk(&store)).unwrap();
    let snapshot_end = machine.snapshot_end();
    let mut log = RaftLogStore::new(9, disk(&store), snapshot_end, &PeerLogs::default());

    // openraft drops the state machine after an error.
    drop(machine);
    let purged = log.purge(log_id(1, 0, 20)).await;

    assert!(purged.is_err());
    assert_eq!(inspect(&store).await.log, ids(3, 10));
}

/// Release 0.1.0 deletes the log first.
#[tokio::test]
async fn node_starts_after_an_interrupted_installation_of_release_0_1_0() {
    let (directory, disk_file) = disk_with_a_log().await;
    let store = disk_file.store(directory.path()).unwrap();
    let purged = codec::encode(&WireLogId::from(&log_id(1, 0, 20)));
    let cut = store.write(|transaction| {
        transaction.open_table(LOG)?.retain(|_, _| false)?;
        let mut state = transaction.open_table(STATE)?;
        assert!(state.get(COMMITTED)?.is_some());
        state.insert(PURGED, purged.as_slice())?;
        Ok(())
    });
    cut.unwrap();
    drop(store);

    let (last, applied) = restart(directory, &disk_file).await;

    // The end of the snapshot.
    assert_eq!((last, applied), (5, 5));
}

/// Returns a disk with a log of ten committed entries, and a snapshot of the first five. Two entries are deleted.
async fn disk_with_a_log() -> (TempDir, FaultyDisk) {
    let directory = tempfile::tempdir().unwrap();
    create_tables(&Store::open(directory.path()).unwrap()).unwrap();
    let disk_file = FaultyDisk::with_content(fs::read(directory.path().join(FILE_NAME)).unwrap());
    let store = disk_file.store(directory.path()).unwrap();
    let (mut machine, _shared) = AllocatorMachine::load(&store, disk(&store)).unwrap();
    let mut log = log_store(&store);
    log.blocking_append((1..=10).map(entry)).await.unwrap();
    machine.apply((1..=5).map(entry)).await.unwrap();
    machine.build_snapshot().await.unwrap();
    log.purge(log_id(1, 0, 2)).await.unwrap();
    log.save_committed(Some(log_id(1, 0, 10))).await.unwrap();
    log.save_vote(&Vote::new(1, 2)).await.unwrap();
    (directory, disk_file)
}

/// Starts Raft on a disk. Returns the last index of its log, and the last applied one.
async fn restart(directory: TempDir, disk_file: &FaultyDisk) -> (u64, u64) {
    // The lock of the directory is released when the last store is closed.
    let fresh = tempfile::tempdir().unwrap();
    fs::copy(
        directory.path().join(FILE_NAME),
        fresh.path().join(FILE_NAME),
    )
    .unwrap();
    let store = disk_file.store(fresh.path()).unwrap();
    let mut cluster = RaftRig::new(1, Duration::from_millis(600));
    cluster.add_disk(7, fresh, store);
    let raft = cluster.start(7).await;
    raft.until_loaded().await;
    let status = raft.status();
    (status.last_log, status.applied)
}

fn ids(first: u64, last: u64) -> Vec<LogId> {
    (first..=last).map(|index| log_id(1, 0, index)).collect()
}

async fn inspect(store: &Store) -> StateOnDisk {
    let mut log = log_store(store);
    let entries = log.try_get_log_entries(..).await.unwrap();
    StateOnDisk {
        vote: log.read_vote().await.unwrap(),
        log: entries.into_iter().map(|entry| entry.log_id).collect(),
        purged: log.get_log_state().await.unwrap().last_purged_log_id,
        snapshot: AppliedState::load(store).unwrap().last,
    }
}

#[tokio::test]
async fn leader_with_a_full_disk_pauses_and_continues_when_there_is_space() {
    let mut cluster = RaftRig::new(3, Duration::from_millis(600));
    cluster.propose_within(Duration::from_secs(20));
    let disk = add_faulty_disk(&mut cluster);
    cluster.init_cluster(3).await;
    assert_eq!(cluster.leader(), Some(1));

    disk.set_free_space(Some(0));
    // The result of this proposal is undefined: the leader fails while it is in progress.
    let leader = cluster.raft(1);
    let asked = leader.propose(network("first"));
    let (_, ()) = tokio::join!(asked, async {
        cluster
            .until("another node is the leader", || {
                matches!(cluster.leader(), Some(2 | 3))
            })
            .await;
        assert_eq!(cluster.raft(1).status().role, Role::DiskFull);
        // A successful read does not end the pause.
        assert!(log_state(cluster.store(1)).is_ok());
        assert_eq!(cluster.raft(1).status().role, Role::DiskFull);
        assert_ne!(cluster.raft(1).leader(), Some(NodeId(1)));
        cluster.create(2, "second").await;
        // openraft is blocked and would only queue messages.
        assert!(refuses(&cluster, 1).await);
        disk.set_free_space(None);
    });

    cluster
        .until("node 1 continues", || {
            cluster.update_members();
            cluster.raft(1).status().role == Role::Follower
                && cluster.networks(1).contains("second")
        })
        .await;
    cluster.create(1, "third").await;
    assert!(!refuses(&cluster, 1).await);
}

#[tokio::test]
async fn voter_continues_after_a_failed_sync() {
    for kept in [SurvivingWrites::All, SurvivingWrites::None] {
        let mut cluster = RaftRig::new(3, Duration::from_millis(600));
        cluster.propose_within(Duration::from_secs(20));
        let disk = add_faulty_disk(&mut cluster);
        cluster.init_cluster(3).await;

        disk.fail_sync(0, kept);
        cluster.create(2, "first").await;

        cluster
            .until("node 1 has applied the entry", || {
                cluster.update_members();
                cluster.networks(1).contains("first")
            })
            .await;
        assert_ne!(cluster.raft(1).status().role, Role::Stopped);
        cluster.create(1, "second").await;
    }
}

#[tokio::test]
async fn raft_returns_the_cause_of_its_end_on_a_damaged_log() {
    let mut cluster = RaftRig::new(1, Duration::from_millis(600));
    cluster.propose_within(Duration::from_secs(1));
    cluster.init_cluster(1).await;
    let raft = cluster.raft(1);

    let damaged = cluster.store(1).write(|transaction| {
        transaction.delete_table(LOG)?;
        transaction.open_table(TableDefinition::<u8, u8>::new(LOG.name()))?;
        Ok(())
    });
    damaged.unwrap();
    let (proposed, cause) = tokio::join!(raft.propose(network("first")), raft.until_failed());

    assert!(proposed.is_err());
    assert!(cause.contains("is damaged"), "{cause}");
}

#[tokio::test]
async fn shutdown_is_no_failure() {
    let mut cluster = RaftRig::new(1, Duration::from_millis(600));
    cluster.init_cluster(1).await;
    let raft = cluster.raft(1);

    cluster.stop(1).await;

    assert_eq!(raft.until_failed().now_or_never(), None);
}

/// Gives node 1 a disk that fails on request.
fn add_faulty_disk(cluster: &mut RaftRig) -> FaultyDisk {
    let directory = tempfile::tempdir().unwrap();
    drop(Store::open(directory.path()).unwrap());
    let disk = FaultyDisk::with_content(fs::read(directory.path().join(FILE_NAME)).unwrap());
    let store = disk.store(directory.path()).unwrap();
    cluster.add_disk(1, directory, store);
    disk
}

/// Returns whether a node rejects Raft messages because its disk is full.
async fn refuses(cluster: &RaftRig, node: u64) -> bool {
    let vote = WireVote {
        term: 1,
        node: 2,
        committed: false,
    };
    for message in [
        RaftMessage::Vote { vote, last: None },
        RaftMessage::PreVote { vote, last: None },
        RaftMessage::Append {
            vote,
            prev: None,
            commit: None,
            entries: Vec::new(),
        },
    ] {
        let raft = cluster.raft(node);
        let answer = raft.handle_raft(NodeId(2), wire::encode(&message)).await;
        let reply: RaftReply = wire::decode(&answer).unwrap();
        let full = |why: &String| why.contains("disk of this node is full");
        if !matches!(&reply, RaftReply::Refused(why) if full(why)) {
            return false;
        }
    }
    true
}

#[tokio::test]
async fn only_voter_reports_its_full_disk() {
    let mut cluster = RaftRig::new(1, Duration::from_millis(600));
    cluster.propose_within(Duration::from_secs(1));
    let disk = add_faulty_disk(&mut cluster);
    cluster.init_cluster(1).await;

    disk.set_free_space(Some(0));
    let unanswered = cluster.raft(1).propose(network("first")).await;
    let refused = cluster.raft(1).propose(network("second")).await;
    disk.set_free_space(None);

    assert_eq!(unanswered, Err(ProposeError::Timeout));
    assert_eq!(refused, Err(ProposeError::DiskFull));
    cluster
        .until("node 1 is the leader again", || cluster.leader() == Some(1))
        .await;
    cluster.create(1, "third").await;
    // The write was retried and succeeded when there was space.
    assert!(cluster.networks(1).contains("first"));
    assert!(!cluster.networks(1).contains("second"));
}
