//! Increasing delays between the attempts of an operation.

use std::time::Duration;

/// The delays of one operation: each is twice as long as the one before, up to a maximum.
#[derive(Debug)]
pub struct Backoff {
    first: Duration,
    next: Duration,
    longest: Duration,
}

impl Backoff {
    /// The delays grow from `first` to `longest`.
    pub fn new((first, longest): (Duration, Duration)) -> Self {
        Self {
            first,
            next: first,
            longest,
        }
    }

    /// Waits for the next delay.
    pub async fn wait(&mut self) {
        tokio::time::sleep(self.next_delay()).await;
    }

    /// Begins again with the first delay, after a success.
    pub fn reset(&mut self) {
        self.next = self.first;
    }

    #[doc(hidden)]
    pub fn next_delay(&mut self) -> Duration {
        let delay = self.next;
        self.next = (delay * 2).min(self.longest);
        delay
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delay_doubles_up_to_the_maximum() {
        let mut backoff = Backoff::new((Duration::from_secs(1), Duration::from_secs(5)));

        let delays = [(); 4].map(|()| backoff.next_delay().as_secs());
        backoff.reset();

        assert_eq!(delays, [1, 2, 4, 5]);
        assert_eq!(backoff.next_delay().as_secs(), 1);
    }
}
