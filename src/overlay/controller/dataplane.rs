//! The data plane, which the daemon sets after it has created the controller.

use std::sync::{Arc, OnceLock};

use weft_dataplane::Dataplane;

/// Empty on a node without a data plane, whose endpoints send no packets.
pub(crate) type DataplaneSlot = Arc<OnceLock<Arc<dyn Dataplane>>>;
