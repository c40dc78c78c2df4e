//! Tells a DNS process that hangs from one that waits for a processor or the disk. A new process would be as slow as that one.

use std::fs;

/// Number of intervals without an answer after which a process that sleeps, is stopped or spins counts as hanging. All queries of
/// containers wait for it.
const IDLE_MAX: u32 = 4;
/// The same for any process.
const SILENT_MAX: u32 = 60;
/// Processor time in one interval from which a process spins, in ticks of 10 ms.
const SPINS_FROM: u64 = 50;

/// Counts the intervals of the pings, so a pause of this daemon is not taken for one of the process.
pub(super) struct Watchdog {
    process: Option<u32>,
    silent: u32,
    idle: u32,
    /// The processor time at the last interval without an answer.
    used: Option<u64>,
}

/// What the scheduler shows about the threads of a process.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
struct ProcessActivity {
    /// Whether a thread is runnable, or in an uninterruptible wait.
    has_work: bool,
    /// The processor time, in ticks.
    used: u64,
}

impl Watchdog {
    pub(super) fn new(process: Option<u32>) -> Self {
        Self {
            process,
            silent: 0,
            idle: 0,
            used: None,
        }
    }

    pub(super) fn handle_answer(&mut self) {
        *self = Self::new(self.process);
    }

    /// Called at the end of each interval. Returns whether the process hangs.
    pub(super) fn hangs(&mut self) -> bool {
        let process = self.process;
        self.judge(|| process.map(ProcessActivity::read).unwrap_or_default())
    }

    fn judge(&mut self, read: impl FnOnce() -> ProcessActivity) -> bool {
        if self.silent > 0 {
            let activity = read();
            let before = self.used.replace(activity.used);
            let spins = before.is_some_and(|before| activity.used >= before + SPINS_FROM);
            self.idle += u32::from(spins || !activity.has_work);
        }
        self.silent += 1;
        self.idle >= IDLE_MAX || self.silent > SILENT_MAX
    }
}

impl ProcessActivity {
    /// A thread that cannot be read has no work.
    fn read(process: u32) -> Self {
        let threads = fs::read_dir(format!("/proc/{process}/task")).into_iter();
        let threads = threads.flatten().flatten().filter_map(|thread| {
            Self::of_thread(&fs::read_to_string(thread.path().join("stat")).ok()?)
        });
        threads.fold(Self::default(), |all, thread| Self {
            has_work: all.has_work || thread.has_work,
            used: all.used + thread.used,
        })
    }

    /// Parses the fields `state`, `utime` and `stime`: see proc_pid_stat(5).
    fn of_thread(stat: &str) -> Option<Self> {
        let (_, after_name) = stat.rsplit_once(") ")?;
        let mut fields = after_name.split(' ');
        let has_work = matches!(fields.next()?, "R" | "D");
        let times = fields.skip(10).take(2).map(|time| time.parse::<u64>().ok());
        let used = times.sum::<Option<u64>>()?;
        Some(Self { has_work, used })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn process_that_sleeps_or_spins_hangs_sooner_than_a_starved_one() {
        let intervals = |has_work, ticks| {
            let mut watchdog = Watchdog::new(None);
            (1..100_u64).find(|interval| {
                let used = interval * ticks;
                watchdog.judge(|| ProcessActivity { has_work, used })
            })
        };

        assert_eq!(intervals(false, 0), Some(5));
        assert_eq!(intervals(true, 100), Some(6));
        assert_eq!(intervals(true, 1), Some(61));
    }

    #[test]
    fn process_that_reads_its_own_state_has_work() {
        assert!(ProcessActivity::read(std::process::id()).has_work);
    }

    #[test]
    fn name_of_a_thread_does_not_shift_the_fields() {
        let stat = "7 (a) R b) S 1 7 7 0 -1 4194560 90 0 0 0 12 30 0 0 20 0 1 0";

        let activity = ProcessActivity::of_thread(stat).unwrap();

        assert_eq!((activity.has_work, activity.used), (false, 42));
    }
}
