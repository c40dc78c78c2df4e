//! Reads a container, and its image to learn which labels are the container's own.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use weft_controller::engines::own_labels::OwnLabels;
use weft_core::model::ContainerLabels;
use weft_plugin::{CallError, Client, null_as_default};

use super::listing::{EngineContainer, query_value};

/// The part of a container's document that names its image. Only the containerd image store has it.
#[derive(Deserialize, Clone, PartialEq, Debug, Default)]
#[serde(default)]
pub(super) struct ImageManifest {
    platform: Option<ImagePlatform>,
}

#[derive(Serialize, Deserialize, Clone, PartialEq, Debug, Default)]
#[serde(default)]
struct ImagePlatform {
    os: String,
    architecture: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    variant: String,
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "PascalCase", default)]
struct EngineImage {
    architecture: String,
    variant: String,
    #[serde(deserialize_with = "null_as_default")]
    config: ImageConfig,
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "PascalCase", default)]
struct ImageConfig {
    #[serde(deserialize_with = "null_as_default")]
    labels: ContainerLabels,
}

/// Inspects a container; `None` if it does not exist. `known` has its labels from an earlier inspection: they never change.
/// `stored_keys` has the keys of its own labels from an earlier run; with them, the image is not needed.
pub(super) async fn inspect(
    client: &Client,
    id: &str,
    known: Option<OwnLabels>,
    stored_keys: Option<BTreeSet<String>>,
) -> Result<Option<EngineContainer>, CallError> {
    let mut container: EngineContainer = match client.get(&format!("/containers/{id}/json")).await {
        Err(CallError::Failed { message, .. }) if message.starts_with("No such container") => {
            return Ok(None);
        }
        answer => match answer? {
            Some(container) => container,
            None => return Ok(None),
        },
    };
    let all = container.take_labels();
    container.own_labels = match (known, stored_keys) {
        (Some(known), _) => known,
        (None, _) if all.is_empty() => OwnLabels::default(),
        (None, Some(keys)) => OwnLabels::with_keys(all, container.image_name(), keys),
        (None, None) => {
            let of_image = image_labels(client, &container).await?;
            OwnLabels::new(all, container.image_name(), of_image.as_ref())
        }
    };
    Ok(Some(container))
}

/// Returns the labels of a container's image; `None` if the engine answers without them.
async fn image_labels(
    client: &Client,
    container: &EngineContainer,
) -> Result<Option<ContainerLabels>, CallError> {
    let read = async |path: &str| match client.get::<EngineImage>(path).await {
        Err(error @ (CallError::Failed { .. } | CallError::TooLarge { .. })) => {
            tracing::debug!(%error, "cannot read the image of a container");
            Ok(None)
        }
        answer => answer.map(Some),
    };
    // By its id, because the name may belong to another image by now.
    let path = format!("/images/{}/json", container.image);
    let mut image = read(&path).await?;
    // An image has other labels for each platform, and the engine prefers that of its host.
    if let (Some(shown), Some(platform)) = (&image, &container.image_manifest.platform)
        && (&shown.architecture, &shown.variant) != (&platform.architecture, &platform.variant)
    {
        let wanted = query_value(&serde_json::json!(platform));
        image = read(&format!("{path}?platform={wanted}")).await?;
        image.take_if(|shown| shown.architecture != platform.architecture);
    }
    Ok(image.map(|image| image.config.labels))
}
