//! Checks the linearizability of a lock's history (Herlihy and Wing 1990): whether the operations can be ordered such
//! that each takes effect at one moment between its call and its response. The order is found by search.
//!
//! The search is that of Wing and Gong 1993 with Lowe's cache of visited states (2017), as in Porcupine: append the first
//! possible operation, backtrack where the state does not allow it, and never visit the same set of completed operations
//! with the same state twice. An operation without a response may take effect at any time after its call, or never. Each
//! key is checked separately, which is sufficient because linearizability is local (Herlihy and Wing, theorem 1).
//!
//! Available crates do not fit: `stateright` has a tester for the short histories of its model checker, and `todc-utils`
//! has had no release since September 2023.

use std::collections::{BTreeMap, BTreeSet};

/// Limit of visited states before the search stops with [`Violation::TooHard`].
const TRIED_MAX: usize = 2_000_000;

/// Identifies the holder of a lock. Each `Take` operation has a different one.
pub(super) type Holder = u64;

/// An operation on a lock, or an observation of its state.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum LockOperation {
    /// The lock was free and is now held by this holder.
    Take(Holder),
    /// The lock was held by this holder and is now free.
    Free(Holder),
    /// The lock was observed as held.
    Held,
    /// The lock was observed as held by this holder.
    HeldBy(Holder),
    /// The lock was observed as free.
    IsFree,
}

impl LockOperation {
    /// Returns the holder after the operation, or `None` if the operation is not possible while `holder` has the lock.
    fn apply(self, holder: Option<Holder>) -> Option<Option<Holder>> {
        match (self, holder) {
            (Self::Take(new), None) => Some(Some(new)),
            (Self::Free(old), Some(holder)) if old == holder => Some(None),
            (Self::HeldBy(seen), Some(holder)) if seen == holder => Some(Some(holder)),
            (Self::Held, Some(holder)) => Some(Some(holder)),
            (Self::IsFree, None) => Some(None),
            (
                Self::Take(_) | Self::Free(_) | Self::Held | Self::HeldBy(_) | Self::IsFree,
                None | Some(_),
            ) => None,
        }
    }
}

/// One operation on a lock. All times are of the same clock.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Operation {
    /// The operation.
    pub(super) lock_operation: LockOperation,
    /// Time of the call.
    pub(super) called: u64,
    /// Time of the response; `None` if it is unknown whether the operation took effect.
    pub(super) answered: Option<u64>,
}

/// Reason why a history was rejected.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Violation {
    /// No order of the operations explains all responses.
    NotLinearizable {
        /// Length of the longest valid order.
        ordered: usize,
        /// The completed operation that cannot be appended to it.
        stuck: Operation,
    },
    /// The search reached its limit.
    TooHard,
}

/// Searches an order of the operations that explains every response. The lock is initially free.
pub(super) fn check(operations: &[Operation]) -> Result<(), Violation> {
    Search::new(operations).run()
}

/// A call or a response, in a list sorted by time. The list is linked, so that ordered operations can be removed quickly.
struct Entry {
    operation: usize,
    is_call: bool,
    before: usize,
    after: usize,
}

/// Sentinel before the first and after the last entry.
const END: usize = 0;

struct Search<'a> {
    operations: &'a [Operation],
    entries: Vec<Entry>,
    /// Operation → the entry of its response.
    answers: BTreeMap<usize, usize>,
    /// One bit per operation: whether it is in the order.
    done: Vec<u64>,
    holder: Option<Holder>,
    /// The call entries of the ordered operations, each with the previous holder of the lock.
    order: Vec<(usize, Option<Holder>)>,
    tried: BTreeSet<(Vec<u64>, Option<Holder>)>,
    furthest: Option<(usize, usize)>,
}

impl<'a> Search<'a> {
    fn new(operations: &'a [Operation]) -> Self {
        let mut times: Vec<(u64, bool, usize)> = Vec::new();
        for (at, operation) in operations.iter().enumerate() {
            times.push((operation.called, false, at));
            times.extend(operation.answered.map(|answered| (answered, true, at)));
        }
        // Calls sort before responses of the same time, so that these operations count as concurrent, which is less
        // strict.
        times.sort_unstable();
        let end = Entry {
            operation: usize::MAX,
            is_call: false,
            before: times.len(),
            after: 1 % (times.len() + 1),
        };
        let mut search = Self {
            operations,
            entries: vec![end],
            answers: BTreeMap::new(),
            done: vec![0; operations.len().div_ceil(64)],
            holder: None,
            order: Vec::new(),
            tried: BTreeSet::new(),
            furthest: None,
        };
        let last = times.len();
        for (place, (_, is_answer, operation)) in (1..).zip(times) {
            if is_answer {
                search.answers.insert(operation, place);
            }
            search.entries.push(Entry {
                operation,
                is_call: !is_answer,
                before: place - 1,
                after: if place == last { END } else { place + 1 },
            });
        }
        search
    }

    fn run(mut self) -> Result<(), Violation> {
        let mut at = self.entries[END].after;
        // After the last response only operations with an unknown result remain.
        while at != END {
            let Entry {
                operation, is_call, ..
            } = self.entries[at];
            if is_call {
                at = match self.put(at, operation) {
                    true => self.entries[END].after,
                    false => self.entries[at].after,
                };
                if self.tried.len() > TRIED_MAX {
                    return Err(Violation::TooHard);
                }
                continue;
            }
            let ordered = self.order.len();
            if self.furthest.is_none_or(|(most, _)| ordered > most) {
                self.furthest = Some((ordered, operation));
            }
            let Some(call) = self.backtrack() else {
                let (ordered, stuck) = self.furthest.unwrap_or((ordered, operation));
                let stuck = self.operations[stuck];
                return Err(Violation::NotLinearizable { ordered, stuck });
            };
            at = self.entries[call].after;
        }
        Ok(())
    }

    /// Appends an operation to the order. Returns `false` if the lock does not allow it or the resulting state was
    /// already visited.
    fn put(&mut self, call: usize, operation: usize) -> bool {
        let Some(next) = self.operations[operation].lock_operation.apply(self.holder) else {
            return false;
        };
        self.flip(operation);
        if !self.tried.insert((self.done.clone(), next)) {
            self.flip(operation);
            return false;
        }
        self.order.push((call, self.holder));
        self.holder = next;
        self.unlink(call);
        if let Some(answer) = self.answers.get(&operation).copied() {
            self.unlink(answer);
        }
        true
    }

    /// Removes the last operation from the order and returns its call entry.
    fn backtrack(&mut self) -> Option<usize> {
        let (call, before) = self.order.pop()?;
        let operation = self.entries[call].operation;
        if let Some(answer) = self.answers.get(&operation).copied() {
            self.link(answer);
        }
        self.link(call);
        self.flip(operation);
        self.holder = before;
        Some(call)
    }

    fn flip(&mut self, operation: usize) {
        self.done[operation / 64] ^= 1 << (operation % 64);
    }

    fn unlink(&mut self, at: usize) {
        let Entry { before, after, .. } = self.entries[at];
        self.entries[before].after = after;
        self.entries[after].before = before;
    }

    fn link(&mut self, at: usize) {
        let Entry { before, after, .. } = self.entries[at];
        self.entries[before].after = at;
        self.entries[after].before = at;
    }
}

#[cfg(test)]
mod tests {
    use rand::{RngExt, SeedableRng, rngs::StdRng};

    use super::*;

    #[test]
    fn sequential_history_is_accepted() {
        let history = [
            done(LockOperation::Take(1), 0, 1),
            done(LockOperation::Held, 2, 3),
            done(LockOperation::HeldBy(1), 2, 3),
            done(LockOperation::Free(1), 4, 5),
            done(LockOperation::IsFree, 6, 7),
            done(LockOperation::Take(2), 8, 9),
        ];

        assert_eq!(check(&history), Ok(()));
        assert_eq!(check(&[]), Ok(()));
    }

    #[test]
    fn concurrent_operations_may_have_any_order() {
        let history = [
            done(LockOperation::Take(2), 0, 10),
            done(LockOperation::Free(1), 1, 9),
            done(LockOperation::Held, 2, 8),
            done(LockOperation::Take(1), 3, 7),
            done(LockOperation::HeldBy(1), 4, 6),
        ];

        assert_eq!(check(&history), Ok(()));
    }

    #[test]
    fn two_holders_at_the_same_time_are_detected() {
        let history = [
            done(LockOperation::Take(1), 0, 1),
            done(LockOperation::Take(2), 2, 3),
        ];

        let stuck = history[1];
        assert_eq!(
            check(&history),
            Err(Violation::NotLinearizable { ordered: 1, stuck })
        );
        let at_once = [
            done(LockOperation::Take(1), 0, 9),
            done(LockOperation::Take(2), 0, 9),
        ];
        assert!(check(&at_once).is_err());
    }

    #[test]
    fn stale_read_after_confirmed_removal_is_detected() {
        let before = [
            done(LockOperation::Take(1), 0, 1),
            done(LockOperation::Free(1), 2, 3),
        ];

        for read in [LockOperation::HeldBy(1), LockOperation::Held] {
            let [take, free] = before;
            assert!(check(&[take, free, done(read, 4, 5)]).is_err());
            assert_eq!(
                check(&[take, free, done(read, 2, 5)]),
                Ok(()),
                "concurrent read"
            );
        }
    }

    #[test]
    fn operation_without_response_may_take_effect_late_or_never() {
        let take = open(LockOperation::Take(1), 0);

        for history in [
            [
                take,
                done(LockOperation::Take(2), 1, 2),
                done(LockOperation::Free(2), 8, 9),
            ],
            [
                take,
                done(LockOperation::HeldBy(1), 5, 6),
                done(LockOperation::Free(1), 7, 8),
            ],
            [
                take,
                done(LockOperation::IsFree, 5, 6),
                done(LockOperation::HeldBy(1), 10, 11),
            ],
        ] {
            assert_eq!(check(&history), Ok(()));
        }
        let gone_and_back = [
            take,
            done(LockOperation::HeldBy(1), 1, 2),
            done(LockOperation::Free(1), 3, 4),
            done(LockOperation::HeldBy(1), 5, 6),
        ];
        assert!(
            check(&gone_and_back).is_err(),
            "an operation takes effect only once"
        );
    }

    #[test]
    fn removal_without_response_allows_one_more_holder() {
        let begun = [
            done(LockOperation::Take(1), 0, 1),
            open(LockOperation::Free(1), 2),
            done(LockOperation::Take(2), 3, 4),
        ];
        let third = done(LockOperation::Take(3), 5, 6);

        assert_eq!(check(&begun), Ok(()));
        let [first, second, last] = begun;
        assert!(check(&[first, second, last, third]).is_err());
    }

    #[test]
    fn valid_random_histories_are_accepted_and_stale_reads_detected() {
        for seed in 0..200 {
            let mut rng = StdRng::seed_from_u64(seed);
            let mut history = true_history(&mut rng, 200);
            assert_eq!(check(&history), Ok(()), "seed {seed}");

            // Add a read that returns a holder that had released the lock before the read began.
            let gone = history.iter().find_map(|operation| {
                let LockOperation::Free(holder) = operation.lock_operation else {
                    return None;
                };
                Some((holder, operation.answered?))
            });
            let (holder, answered) = gone.expect("the history has a release");
            history.push(done(
                LockOperation::HeldBy(holder),
                answered + 1,
                answered + 2,
            ));
            assert!(check(&history).is_err(), "seed {seed}");
        }
    }

    /// Creates a valid history: each operation takes effect at a moment between its call and its response.
    fn true_history(rng: &mut StdRng, count: u64) -> Vec<Operation> {
        let mut holder = None;
        let mut history = Vec::new();
        for moment in (1..=count).map(|n| n * 100) {
            let lock_operation = match holder {
                None if rng.random_bool(0.7) => LockOperation::Take(moment),
                None => LockOperation::IsFree,
                Some(holder) => match rng.random_range(0..3) {
                    0 => LockOperation::Free(holder),
                    1 => LockOperation::HeldBy(holder),
                    _ => LockOperation::Held,
                },
            };
            holder = lock_operation
                .apply(holder)
                .expect("the operation was selected for this state");
            let reach = 400;
            let called = moment.saturating_sub(rng.random_range(0..reach));
            let answered = moment + rng.random_range(0..reach);
            let is_known = rng.random_bool(0.95);
            let answered = is_known.then_some(answered);
            history.push(Operation {
                lock_operation,
                called,
                answered,
            });
        }
        history
    }

    fn done(lock_operation: LockOperation, called: u64, answered: u64) -> Operation {
        Operation {
            answered: Some(answered),
            ..open(lock_operation, called)
        }
    }

    fn open(lock_operation: LockOperation, called: u64) -> Operation {
        Operation {
            lock_operation,
            called,
            answered: None,
        }
    }
}
