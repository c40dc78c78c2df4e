//! Queue of events for a driver. Confirmed events are kept for a while, in case the driver has to go back to an earlier position.

use std::collections::VecDeque;

use weft_contract::{EventBatch, Position, TableEvent};
use weft_state::model::NetworkId;

/// Maximum number of events in a batch.
const BATCH_MAX: usize = 256;
/// Maximum size of the keys and values in a batch with more than one event.
const BATCH_BYTES_MAX: usize = 1024 * 1024;
/// Maximum number of confirmed events to keep, and their maximum size.
const KEPT_MAX: (usize, usize) = (1024, 1024 * 1024);

/// The driver's position is unknown or no longer in the queue.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct PositionLost;

/// A stream of numbered events.
///
/// **Invariant:** `events` contains the events after revision `gone`. The driver has confirmed the events up to `taken`.
#[derive(Debug)]
pub(super) struct EventOutbox {
    stream: u64,
    events: VecDeque<TableEvent>,
    gone: u64,
    taken: u64,
    /// The size of the confirmed events in the queue.
    kept: usize,
    /// Whether the driver knows the stream. If not, it needs even an empty batch; otherwise it would keep entries from an earlier
    /// stream.
    is_begun: bool,
}

impl EventOutbox {
    /// Starts a stream.
    pub(super) fn new(stream: u64) -> Self {
        Self {
            stream,
            events: VecDeque::new(),
            gone: 0,
            taken: 0,
            kept: 0,
            is_begun: false,
        }
    }

    /// Appends events.
    pub(super) fn push(&mut self, events: impl IntoIterator<Item = TableEvent>) {
        self.events.extend(events);
    }

    /// Continues at the driver's position.
    pub(super) fn resume(&mut self, at: Option<Position>) -> Result<(), PositionLost> {
        let at = at
            .filter(|at| at.stream == self.stream)
            .ok_or(PositionLost)?;
        self.handle_taken(at.revision)
    }

    /// Returns the next batch. The first one of a stream may be empty.
    pub(super) fn next<'a>(&'a mut self, network: NetworkId) -> Option<EventBatch<'a>> {
        let first = self.index_after(self.taken);
        let waiting = self.events.make_contiguous().get(first..)?;
        let mut bytes = 0;
        let fits = waiting.iter().take(BATCH_MAX).take_while(|event| {
            let is_first = bytes == 0;
            bytes += size(event);
            is_first || bytes <= BATCH_BYTES_MAX
        });
        let count = fits.count();
        let after = Position {
            stream: self.stream,
            revision: self.taken,
        };
        (count > 0 || !self.is_begun).then_some(EventBatch {
            network,
            after,
            events: &waiting[..count],
        })
    }

    /// Moves to the position that the driver has confirmed. It may be an earlier one that is still in the queue.
    pub(super) fn handle_taken(&mut self, through: u64) -> Result<(), PositionLost> {
        if through < self.gone || self.index_after(through) > self.events.len() {
            return Err(PositionLost);
        }
        self.is_begun = true;
        let (before, now) = (self.index_after(self.taken), self.index_after(through));
        let between = self.events.range(before.min(now)..before.max(now));
        let bytes: usize = between.map(size).sum();
        self.kept = if now < before {
            self.kept - bytes
        } else {
            self.kept + bytes
        };
        self.taken = through;
        while self.index_after(self.taken) > KEPT_MAX.0 || self.kept > KEPT_MAX.1 {
            let Some(oldest) = self.events.pop_front() else {
                break;
            };
            self.kept -= size(&oldest);
            self.gone += 1;
        }
        Ok(())
    }

    /// Returns the revision of the last confirmed event.
    pub(super) fn taken(&self) -> u64 {
        self.taken
    }

    /// Returns the index in `events` of the first event after a revision.
    fn index_after(&self, revision: u64) -> usize {
        usize::try_from(revision.saturating_sub(self.gone)).unwrap_or(usize::MAX)
    }
}

/// Returns the size of an event. It is never zero, because keys are not empty.
fn size(event: &TableEvent) -> usize {
    let of = |value: &Option<weft_state::model::Value>| {
        value.as_ref().map_or(0, |value| value.as_bytes().len())
    };
    event.key.as_bytes().len() + of(&event.value) + of(&event.previous)
}

#[cfg(test)]
mod tests {
    use weft_state::model::{Key, NodeId, TableName, Value};

    use super::*;

    #[test]
    fn partly_confirmed_batch_continues_at_the_confirmed_position() {
        let mut outbox = EventOutbox::new(9);
        outbox.push((1..=5).map(|n| event(n, 1)));

        assert_eq!(numbers(&mut outbox), (0, vec![1, 2, 3, 4, 5]));
        outbox.handle_taken(2).unwrap();

        assert_eq!(numbers(&mut outbox), (2, vec![3, 4, 5]));
        outbox.handle_taken(5).unwrap();
        assert_eq!(outbox.next(NETWORK), None);
    }

    #[test]
    fn empty_stream_is_announced_once() {
        let mut outbox = EventOutbox::new(9);

        let first = outbox.next(NETWORK).unwrap();
        assert_eq!((first.events.len(), first.last()), (0, 0));
        outbox.handle_taken(0).unwrap();

        assert_eq!(outbox.next(NETWORK), None);
    }

    #[test]
    fn driver_resumes_at_its_position_in_the_same_stream_only() {
        let mut outbox = EventOutbox::new(9);
        outbox.push((1..=5).map(|n| event(n, 1)));
        outbox.handle_taken(5).unwrap();

        let at = |stream, revision| Some(Position { stream, revision });
        assert_eq!(outbox.resume(at(9, 3)), Ok(()));
        assert_eq!(numbers(&mut outbox), (3, vec![4, 5]));
        for foreign in [None, at(8, 3), at(9, 6)] {
            assert_eq!(outbox.resume(foreign), Err(PositionLost));
        }
    }

    #[test]
    fn confirmed_events_are_limited() {
        let mut outbox = EventOutbox::new(9);
        outbox.push((0..3000).map(|n| event(n, 1)));
        outbox.handle_taken(3000).unwrap();

        assert_eq!(outbox.events.len(), KEPT_MAX.0);
        assert_eq!(outbox.handle_taken(3000 - 1024), Ok(()));
        assert_eq!(outbox.handle_taken(1000), Err(PositionLost));
    }

    #[test]
    fn batch_is_limited_in_events_and_bytes() {
        let mut outbox = EventOutbox::new(9);
        outbox.push((0..300).map(|n| event(n, 1)));
        assert_eq!(outbox.next(NETWORK).unwrap().events.len(), BATCH_MAX);

        let mut outbox = EventOutbox::new(9);
        outbox.push((0..40).map(|n| event(n, 60_000)));
        let batch = outbox.next(NETWORK).unwrap();
        let bytes: usize = batch.events.iter().map(size).sum();
        assert!(bytes <= BATCH_BYTES_MAX && batch.events.len() > 10);
    }

    const NETWORK: NetworkId = NetworkId(1);

    fn numbers(outbox: &mut EventOutbox) -> (u64, Vec<u32>) {
        let batch = outbox.next(NETWORK).unwrap();
        let number = |event: &TableEvent| {
            let bytes = event.key.as_bytes().try_into().unwrap();
            u32::from_be_bytes(bytes)
        };
        let numbers = batch.events.iter().map(number);
        (batch.after.revision, numbers.collect())
    }

    fn event(number: u32, bytes: usize) -> TableEvent {
        TableEvent {
            network: NETWORK,
            table: TableName::new("t").unwrap(),
            key: Key::new(number.to_be_bytes()).unwrap(),
            previous: None,
            value: Some(Value::new(vec![0; bytes]).unwrap()),
            owner: NodeId(2),
        }
    }
}
