//! The registry of this node's faults. The status, `weft doctor`, bundles and metrics all read it.
//!
//! A feature registers once, when it is created. A background task reports its faults to a [`FaultReporter`]. A feature that derives
//! them from current state implements [`FaultSource`].

use std::sync::{Arc, PoisonError, Weak};

use futures_util::{
    FutureExt,
    future::{BoxFuture, ready},
};
use tracing_mutex::stdsync::{Mutex, MutexGuard};
use weft_agent::Agent;
pub use weft_agent::faults::Faults;
pub use weft_agent::faults::{FaultInputs, FaultReporter, log_fault};
use weft_state::diagnosis::fault::NodeFault;

use crate::ControllerError;

/// The answer of a [`FaultSource`].
pub type FoundFaults<'a> = BoxFuture<'a, Result<Vec<NodeFault>, ControllerError>>;

/// A feature that can have faults.
pub trait FaultSource: Send + Sync {
    /// Returns the current faults. Each request for the status calls it, so it must not wait for other nodes or programs.
    fn faults<'a>(&'a self, inputs: FaultInputs<'a>) -> FoundFaults<'a>;
}

/// The sources of faults. All clones share them.
///
/// The features own their sources. Many sources have the context, so a strong reference would be a cycle that keeps the data file open.
#[derive(Clone, Default)]
pub struct FaultRegistry(Arc<Mutex<Vec<Weak<dyn FaultSource>>>>);

impl FaultRegistry {
    /// Adds a source until the returned reference and its clones are dropped.
    #[must_use]
    pub fn register<S: FaultSource + 'static>(&self, source: S) -> Arc<S> {
        let source = Arc::new(source);
        lock(&self.0).push(Arc::<S>::downgrade(&source));
        source
    }

    /// Adds a source for one background task.
    #[must_use]
    pub fn reporter(&self) -> Arc<FaultReporter> {
        self.register(FaultReporter::default())
    }

    /// Returns the faults of all sources, in the order of their codes. Fails if a source fails.
    pub(crate) async fn collect(
        &self,
        inputs: FaultInputs<'_>,
    ) -> Result<Vec<NodeFault>, ControllerError> {
        let sources: Vec<_> = lock(&self.0).iter().filter_map(Weak::upgrade).collect();
        let mut faults = Vec::new();
        for source in sources {
            faults.extend(source.faults(inputs).await?);
        }
        faults.sort_by_key(|fault| fault.code);
        Ok(faults)
    }
}

impl FaultSource for FaultReporter {
    fn faults<'a>(&'a self, _: FaultInputs<'a>) -> FoundFaults<'a> {
        known_faults(self.current())
    }
}

impl FaultSource for Agent {
    fn faults<'a>(&'a self, inputs: FaultInputs<'a>) -> FoundFaults<'a> {
        Box::pin(async move { Ok(self.faults(inputs).await?) })
    }
}

/// Returns the answer of a source that does not wait.
pub fn known_faults(faults: Vec<NodeFault>) -> FoundFaults<'static> {
    ready(Ok(faults)).boxed()
}

/// Each change is a single push or replacement, so the value of a poisoned lock is valid.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use weft_state::{
        diagnosis::fault::{FaultCode, FaultSubject},
        node::NodeStats,
    };

    use super::*;

    #[tokio::test]
    async fn each_task_replaces_only_its_own_faults() {
        let registry = FaultRegistry::default();
        let address = registry.reporter();
        let clock = registry.reporter();

        address.report([problem(FaultCode::OwnAddress)]);
        clock.report([problem(FaultCode::Clock)]);
        address.report([]);

        assert_eq!(codes(&registry).await.unwrap(), [FaultCode::Clock]);
    }

    #[tokio::test]
    async fn order_of_faults_does_not_depend_on_the_order_of_registration() {
        let registry = FaultRegistry::default();
        let clock = registry.reporter();
        let address = registry.reporter();

        clock.report([problem(FaultCode::Clock)]);
        address.report([problem(FaultCode::OwnAddress)]);

        let expected = [FaultCode::OwnAddress, FaultCode::Clock];
        assert_eq!(codes(&registry).await.unwrap(), expected);
    }

    #[tokio::test]
    async fn error_of_a_source_is_not_taken_for_health() {
        let registry = FaultRegistry::default();

        let _source = registry.register(StoppedSource);

        assert!(matches!(
            codes(&registry).await,
            Err(ControllerError::Stopped)
        ));
    }

    #[tokio::test]
    async fn registry_does_not_keep_a_source_alive() {
        let registry = FaultRegistry::default();

        drop(registry.register(StoppedSource));

        assert_eq!(codes(&registry).await.unwrap(), []);
    }

    struct StoppedSource;

    impl FaultSource for StoppedSource {
        fn faults<'a>(&'a self, _: FaultInputs<'a>) -> FoundFaults<'a> {
            ready(Err(ControllerError::Stopped)).boxed()
        }
    }

    fn problem(code: FaultCode) -> NodeFault {
        code.problem(FaultSubject::ThisNode, "it fails")
    }

    async fn codes(registry: &FaultRegistry) -> Result<Vec<FaultCode>, ControllerError> {
        let inputs = FaultInputs {
            networks: &[],
            members: &[],
            stats: &NodeStats::default(),
        };
        let faults = registry.collect(inputs).await?;
        Ok(faults.iter().map(|fault| fault.code).collect())
    }
}
