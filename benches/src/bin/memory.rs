//! Memory use of a network database entry, without its key and value.
//!
//! One database writes entries and another one receives them, first `--entries` of them and then twice as many. The
//! difference is the cost of the entries without that of an empty database. Two values are measured for both databases:
//! the bytes requested from the allocator, which are equal in every run, and the growth of the resident memory, which
//! includes the allocator's overhead. Each measurement runs in a separate process, so that it cannot reuse freed memory
//! of another one.
#![expect(clippy::print_stdout, reason = "it is a command line tool")]

use std::{alloc::System, io, process::Command};

use anyhow::{Context, ensure};
use benches::{
    corpus::{Corpus, KEY_LEN, READER, VALUE_LEN, WRITER, db, deliver_all, take},
    process::{Process, resident},
};
use clap::Parser;
use serde::{Deserialize, Serialize};
use stats_alloc::{INSTRUMENTED_SYSTEM, StatsAlloc};

#[global_allocator]
static ALLOCATOR: &StatsAlloc<System> = &INSTRUMENTED_SYSTEM;

/// Limit of the bytes per entry without key and value.
const LIMIT: f64 = 200.0;
/// Limit of the resident bytes for 100,000 entries on one node, without keys and values.
const TOTAL_LIMIT: f64 = 64.0 * MEBIBYTE;
const MEBIBYTE: f64 = 1024.0 * 1024.0;

/// Measures the memory use of an entry
#[derive(Debug, Parser)]
struct Args {
    /// Number of entries in the first measurement; the second one has twice as many
    #[arg(long, default_value_t = 100_000)]
    entries: usize,
    /// Print one line of JSON
    #[arg(long)]
    json: bool,
    /// Exit 1 if a result exceeds its limit
    #[arg(long)]
    check: bool,
    /// Store this number of entries and print their memory use; used internally
    #[arg(long, hide = true)]
    hold: Option<usize>,
}

/// The memory use of both databases.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct MemoryUse {
    writer: MemorySample,
    reader: MemorySample,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct MemorySample {
    asked: i64,
    resident: i64,
}

/// Memory use per entry without key and value, in bytes.
#[derive(Clone, Copy, Debug, Serialize)]
struct PerEntry {
    entries: usize,
    key: usize,
    value: usize,
    limit: f64,
    /// On a node that received the entry.
    reader_asked: f64,
    reader_resident: f64,
    /// On the node that wrote the entry.
    writer_asked: f64,
    writer_resident: f64,
    /// Resident memory of the first `entries` entries, on the node with the higher value.
    whole: f64,
    whole_limit: f64,
}

fn main() -> anyhow::Result<()> {
    let args = Args::parse();
    if let Some(entries) = args.hold {
        serde_json::to_writer(io::stdout(), &store_entries(entries)?)?;
        return Ok(());
    }
    let few = in_child_process(args.entries)?;
    let many = in_child_process(2 * args.entries)?;
    let each = |few: i64, many: i64| {
        (many - few) as f64 / args.entries as f64 - (KEY_LEN + VALUE_LEN) as f64
    };
    let whole = few.reader.resident.max(few.writer.resident) as f64;
    let per_entry = PerEntry {
        entries: args.entries,
        key: KEY_LEN,
        value: VALUE_LEN,
        limit: LIMIT,
        reader_asked: each(few.reader.asked, many.reader.asked),
        reader_resident: each(few.reader.resident, many.reader.resident),
        writer_asked: each(few.writer.asked, many.writer.asked),
        writer_resident: each(few.writer.resident, many.writer.resident),
        whole: whole - (args.entries * (KEY_LEN + VALUE_LEN)) as f64,
        whole_limit: TOTAL_LIMIT * args.entries as f64 / 100_000.0,
    };
    if args.json {
        println!("{}", serde_json::to_string(&per_entry)?);
    } else {
        println!(
            "memory per entry without key ({KEY_LEN} B) and value ({VALUE_LEN} B), from {} to {} entries: \
             {:.0} B resident ({:.0} B requested from the allocator); on the writer {:.0} B ({:.0} B); limit {LIMIT} B",
            args.entries,
            2 * args.entries,
            per_entry.reader_resident,
            per_entry.reader_asked,
            per_entry.writer_resident,
            per_entry.writer_asked,
        );
        println!(
            "{} entries use {:.1} MiB on a node without keys and values; limit {:.0} MiB",
            args.entries,
            per_entry.whole / MEBIBYTE,
            per_entry.whole_limit / MEBIBYTE,
        );
    }
    let over = per_entry.reader_resident.max(per_entry.writer_resident) > LIMIT;
    ensure!(!args.check || !over, "an entry uses more than {LIMIT} B");
    let over = per_entry.whole > per_entry.whole_limit;
    ensure!(
        !args.check || !over,
        "the memory of all entries exceeds its limit"
    );
    Ok(())
}

fn in_child_process(entries: usize) -> anyhow::Result<MemoryUse> {
    let output = Command::new(std::env::current_exe()?)
        .args(["--hold", &entries.to_string()])
        .output()?;
    ensure!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    serde_json::from_slice(&output.stdout).context("invalid output of the measuring process")
}

/// Stores the entries first in the writer and then in the reader, and measures the memory of each. Temporary data is
/// allocated before and freed after the measurement, so that neither database can reuse its memory.
fn store_entries(entries: usize) -> anyhow::Result<MemoryUse> {
    let corpus = Corpus::new(entries);
    let mut writer = db(WRITER, &[READER]);
    let mut reader = db(READER, &[WRITER]);
    let before = sample_memory()?;
    let pushes = corpus.write(&mut writer, READER);
    deliver_all(&mut writer);
    let between = sample_memory()?;
    take(&mut reader, &pushes);
    deliver_all(&mut reader);
    let after = sample_memory()?;
    ensure!(
        reader.len() == writer.len(),
        "the reader has not received all entries"
    );

    let pushed: usize = pushes.iter().map(Vec::capacity).sum();
    let pushed = i64::try_from(pushed + pushes.capacity() * size_of::<Vec<u8>>())?;
    Ok(MemoryUse {
        writer: MemorySample {
            asked: between.asked - before.asked - pushed,
            resident: between.resident - before.resident - pushed,
        },
        reader: MemorySample {
            asked: after.asked - between.asked,
            resident: after.resident - between.resident,
        },
    })
}

fn sample_memory() -> anyhow::Result<MemorySample> {
    let asked = ALLOCATOR.stats();
    Ok(MemorySample {
        asked: i64::try_from(asked.bytes_allocated - asked.bytes_deallocated)?,
        resident: i64::try_from(resident(Process::Own)?)?,
    })
}
