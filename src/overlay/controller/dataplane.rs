//! The data plane, which the daemon sets after it has created the controller.

use std::sync::{Arc, OnceLock};

use weft_dataplane::Dataplane;

/// All clones share the data plane.
#[derive(Clone, Default)]
pub(crate) struct DataplaneSlot(Arc<OnceLock<Arc<dyn Dataplane>>>);

impl DataplaneSlot {
    /// Returns `None` on a node without a data plane, whose endpoints send no packets.
    pub(crate) fn get(&self) -> Option<&Arc<dyn Dataplane>> {
        self.0.get()
    }

    /// Lets this node program the kernel. Must be called before the controller runs.
    pub(crate) fn set(&self, dataplane: Arc<dyn Dataplane>) {
        self.0.get_or_init(|| dataplane);
    }
}
