//! Managed plugins, with a simulated engine API on a socket: lookups, and the number of users.

use std::{path::PathBuf, sync::Arc};

use weft_contract::{Registry, RegistryKind, SourceError};
use weft_core::model::{Instant, Name};
use weft_plugin as plugin;
use weft_plugin::{Directories, Getter};

use super::{Plugin, Reaction};
use crate::Plugins;

/// A lookup does not count as a user, each network is one user, and releasing works in every state of the engine.
#[tokio::test]
async fn managed_plugin_has_one_user_for_each_network() {
    let plugin = Plugin::start(&[("GetCapabilities", r#"{"Scope":"global"}"#)]);
    let engine = Plugin::start(&[("plugins", &listed(&plugin, true))]);
    let registry = registry(&engine, &plugin);
    let wire = Name::new("wire").unwrap();
    registry.get(&wire, Instant::default()).await.unwrap();
    assert_eq!(users(&registry).await, Some(0));

    for _ in 0..2 {
        registry
            .acquire(RegistryKind::Network, &wire)
            .await
            .unwrap();
    }
    let as_ipam = registry.acquire(RegistryKind::Ipam, &wire).await;
    assert_eq!(users(&registry).await, Some(2));
    engine.react("plugins", Reaction::Json(listed(&plugin, false)));
    let disabled = registry.acquire(RegistryKind::Network, &wire).await;
    registry.release(RegistryKind::Network, &wire);
    let after_one = users(&registry).await;
    engine.react("plugins", Reaction::Status(500, "the engine failed"));
    registry.release(RegistryKind::Network, &wire);
    registry.release(RegistryKind::Network, &wire);
    engine.react("plugins", Reaction::Json(listed(&plugin, true)));

    let broken = |refused: Result<(), SourceError>| match refused {
        Err(SourceError::Broken(reason)) => reason,
        other => panic!("expected SourceError::Broken: {other:?}"),
    };
    assert!(broken(as_ipam).contains("does not implement IpamDriver"));
    assert!(broken(disabled).contains("is disabled"));
    assert_eq!((after_one, users(&registry).await), (Some(1), Some(0)));
}

/// Users are not counted for plugins with their own socket and for built-in drivers.
#[tokio::test]
async fn users_of_other_drivers_are_not_counted() {
    let plugin = Plugin::start(&[("Activate", r#"{"Implements":["NetworkDriver"]}"#)]);
    let engine = Plugin::start(&[("plugins", "[]")]);
    let registry = registry(&engine, &plugin);
    let null = Arc::new(weft_contract::Null);
    registry
        .register("null", weft_contract::Origin::BuiltIn, null)
        .unwrap();

    registry
        .acquire(RegistryKind::Network, &Name::new("null").unwrap())
        .await
        .unwrap();
    let legacy = Name::new("p").unwrap();
    let path = plugin.path();
    let directories = Directories {
        sockets: path.parent().unwrap().to_owned(),
        specs: Vec::new(),
    };
    let own = registry_of(&engine, directories);
    own.acquire(RegistryKind::Network, &legacy).await.unwrap();
    own.release(RegistryKind::Network, &legacy);

    assert_eq!(own.plugins().await.unwrap()[0].users, None);
}

async fn users(registry: &Registry) -> Option<u32> {
    registry.plugins().await.unwrap()[0].users
}

/// Returns the engine's list of plugins. The directory of a plugin's socket is named by its id.
fn listed(plugin: &Plugin, is_enabled: bool) -> String {
    serde_json::json!([{
        "Id": id(plugin),
        "Name": "wire:latest",
        "Enabled": is_enabled,
        "Config": {"Interface": {"Types": ["docker.networkdriver/1.0"], "Socket": "p.sock"}},
    }])
    .to_string()
}

fn id(plugin: &Plugin) -> String {
    let path: PathBuf = plugin.path();
    let directory = path.parent().unwrap();
    directory.file_name().unwrap().to_str().unwrap().to_owned()
}

fn registry(engine: &Plugin, plugin: &Plugin) -> Registry {
    let directories = Directories {
        sockets: plugin.path().ancestors().nth(2).unwrap().to_owned(),
        specs: Vec::new(),
    };
    registry_of(engine, directories)
}

fn registry_of(engine: &Plugin, directories: Directories) -> Registry {
    let getter = Getter::new(plugin::GetterConfig {
        engine: Some(engine.path()),
        directories,
        ..plugin::GetterConfig::default()
    });
    Registry::new().with_source(Arc::new(Plugins::new(
        getter,
        Arc::new(weft_dataplane::Memory::default()),
    )))
}
