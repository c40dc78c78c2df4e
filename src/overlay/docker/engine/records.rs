//! Facts about the engine that it does not show later. Each kind is one JSON document in the node's store.

use serde::{Serialize, de::DeserializeOwned};
use weft_controller::Controller;

use super::ReconcileError;

pub(super) trait EngineRecord:
    Serialize + DeserializeOwned + Default + Clone + PartialEq
{
    const KEY: &'static str;
}

pub(super) async fn read<T: EngineRecord>(controller: &Controller) -> Result<T, ReconcileError> {
    let text = controller.engine.record(T::KEY).await?;
    let record = text.as_deref().map(serde_json::from_str).transpose()?;
    Ok(record.unwrap_or_default())
}

/// Changes a record, and returns it. Only the loop that follows the engine may call this. The default value is not stored.
pub(super) async fn change<T: EngineRecord>(
    controller: &Controller,
    change: impl FnOnce(&mut T),
) -> Result<T, ReconcileError> {
    let before: T = read(controller).await?;
    let mut record = before.clone();
    change(&mut record);
    if record != before {
        let text = (record != T::default()).then(|| serde_json::to_string(&record));
        let text = text.transpose()?;
        controller.engine.set_record(T::KEY, text).await?;
    }
    Ok(record)
}
