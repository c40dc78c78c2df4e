//! The network database: applying pushed entries, local writes, reads, and the synchronisation of a new node.

use std::time::Duration;

use benches::{
    corpus::{
        APP, Corpus, READER, Snapshot, WRITER, catch_up, datagrams, db, deliver_all, node, now,
        take,
    },
    processor::ProcessorTime,
    work::{NODES, forward, put_one},
};
use criterion::{BatchSize, BenchmarkGroup, Criterion, Throughput};
use weft::core::{model::NodeId, netdb::NetDb, node::Node};

/// Number of log entries per measured run: enough to exceed the cache of a core.
const LOG_ENTRIES: usize = 100_000;
/// Number of entries of a reader after a run: all new ones, and the attachments of both nodes.
const STORED: usize = LOG_ENTRIES + 2;

fn main() {
    let mut criterion = ProcessorTime::criterion()
        .sample_size(10)
        .warm_up_time(Duration::from_secs(1))
        .measurement_time(Duration::from_secs(5));
    apply(&mut criterion);
    write(&mut criterion);
    read(&mut criterion);
    sync(&mut criterion);
    criterion.final_summary();
}

fn apply(criterion: &mut Criterion<ProcessorTime>) {
    let corpus = Corpus::new(LOG_ENTRIES);
    let mut writer = db(WRITER, &[READER]);
    let created = corpus.write(&mut writer, READER);
    let updated = corpus.rewritten().write(&mut writer, READER);
    let eight: Vec<NodeId> = (1..=NODES)
        .map(NodeId)
        .filter(|node| *node != READER)
        .collect();

    let mut group = criterion.benchmark_group("apply");
    group.throughput(Throughput::Elements(LOG_ENTRIES as u64));
    apply_pushes(&mut group, "new entries", &created, || {
        db(READER, &[WRITER])
    });
    apply_pushes(&mut group, "updates", &updated, || {
        let mut reader = db(READER, &[WRITER]);
        take(&mut reader, &created);
        reader
    });
    apply_pushes(&mut group, "already known", &created, || {
        let mut reader = db(READER, &[WRITER]);
        take(&mut reader, &created);
        reader
    });
    group.bench_function("new entries, and forward them among 8 nodes", |bencher| {
        let forward = |mut reader: NetDb| {
            forward(&mut reader, &created);
            reader
        };
        bencher.iter_batched(|| db(READER, &eight), forward, BatchSize::LargeInput);
    });
    let sealed = datagrams(&corpus);
    group.bench_function("new entries, from encrypted datagrams", |bencher| {
        let open = |mut reader: Node| {
            for datagram in &sealed {
                reader
                    .handle_datagram(now(), datagram)
                    .expect("the datagram is valid");
            }
            assert_eq!(reader.netdb().len(), STORED, "every entry has arrived");
            reader
        };
        bencher.iter_batched(|| node(READER, &[WRITER]), open, BatchSize::LargeInput);
    });
    group.finish();
}

fn apply_pushes(
    group: &mut BenchmarkGroup<'_, ProcessorTime>,
    name: &str,
    pushes: &[Vec<u8>],
    reader: impl Fn() -> NetDb,
) {
    group.bench_function(name, |bencher| {
        let run = |mut reader: NetDb| {
            take(&mut reader, pushes);
            reader
        };
        bencher.iter_batched(&reader, run, BatchSize::LargeInput);
    });
}

fn write(criterion: &mut Criterion<ProcessorTime>) {
    let corpus = Corpus::new(LOG_ENTRIES);
    let mut group = criterion.benchmark_group("put");
    group.sample_size(100);
    for (name, others) in [
        ("alone", &[][..]),
        ("and push to two others", &[READER, NodeId(3)][..]),
    ] {
        let mut writer = db(WRITER, others);
        corpus.write(&mut writer, READER);
        deliver_all(&mut writer);
        let (mut count, mut time) = (0, now());
        group.bench_function(name, |bencher| {
            bencher.iter(|| {
                time = put_one(&mut writer, time, &corpus, count);
                count += 1;
            });
        });
    }
    group.finish();
}

fn read(criterion: &mut Criterion<ProcessorTime>) {
    let corpus = Corpus::new(LOG_ENTRIES);
    let mut writer = db(WRITER, &[]);
    corpus.write(&mut writer, READER);
    let mut group = criterion.benchmark_group("read");
    let mut next = (0..LOG_ENTRIES).cycle();
    group.bench_function("get", |bencher| {
        bencher.iter(|| {
            let (key, _) = &corpus.entries[next.next().expect("the iterator is endless")];
            writer.get(APP, corpus.table.as_str(), key.as_bytes())
        });
    });
    group.throughput(Throughput::Elements(LOG_ENTRIES as u64));
    group.bench_function("list", |bencher| {
        bencher.iter_with_large_drop(|| writer.list(APP, Some(&corpus.table)));
    });
    group.finish();
}

fn sync(criterion: &mut Criterion<ProcessorTime>) {
    let mut writer = db(WRITER, &[READER]);
    Corpus::new(LOG_ENTRIES).write(&mut writer, READER);
    deliver_all(&mut writer);
    let snapshot = Snapshot::of(&mut writer);
    let mut group = criterion.benchmark_group("snapshot");
    group.throughput(Throughput::Elements(LOG_ENTRIES as u64));
    group.bench_function("create all pages", |bencher| {
        bencher.iter(|| snapshot.send(&mut writer));
    });
    group.bench_function("apply all pages", |bencher| {
        let run = |mut reader: NetDb| {
            snapshot.take(&mut reader);
            reader
        };
        bencher.iter_batched(|| db(READER, &[WRITER]), run, BatchSize::LargeInput);
    });
    group.bench_function("request, create and apply all pages", |bencher| {
        let run = |mut reader: NetDb| {
            catch_up(&mut writer, &mut reader);
            reader
        };
        bencher.iter_batched(|| db(READER, &[WRITER]), run, BatchSize::LargeInput);
    });
    group.finish();
}
