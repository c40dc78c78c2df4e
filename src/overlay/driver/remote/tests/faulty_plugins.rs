//! Plugins that respond incorrectly, late or not at all. The error names the plugin and the call, the call is reverted,
//! and the next one works.

use std::{sync::Arc, time::Duration};

use weft_contract::{Driver, DriverError, Origin, Registry, RegistryError};
use weft_core::model::{EndpointId, Instant, Name};

use super::{NETWORK, Plugin, Reaction, endpoint, network};

const SCOPE: (&str, &str) = ("GetCapabilities", r#"{"Scope":"global"}"#);
/// Long enough for a response, and short for the test of a plugin that does not respond.
const DEADLINE: Duration = Duration::from_millis(400);

/// Reactions of a plugin, the expected error, and whether the call may have been executed.
fn reactions() -> Vec<(Reaction, &'static str, bool)> {
    let half = b"HTTP/1.1 200 OK\r\nContent-Length: 100\r\n\r\n{\"Inter".to_vec();
    let long = [
        b"HTTP/1.1 200 OK\r\n\r\n".to_vec(),
        vec![b' '; 5 * 1024 * 1024],
    ]
    .concat();
    let json = |text: &str| Reaction::Json(text.to_owned());
    vec![
        (
            Reaction::Raw(b"\x00\xffgarbage\r\n\r\n".to_vec()),
            "broke during",
            true,
        ),
        (Reaction::Raw(Vec::new()), "broke during", true),
        (Reaction::Raw(half), "broke during", true),
        (Reaction::Raw(long), "is longer than 4194304 bytes", true),
        (json("<html>"), "invalid response", true),
        (json("[1]"), "invalid response", true),
        (
            json(r#"{"Interface":7,"Gateway":{},"InterfaceName":[]}"#),
            "invalid response",
            true,
        ),
        (Reaction::Hang, "did not respond", true),
        (json(r#"{"Err":"no room"}"#), "no room", false),
        (
            Reaction::Status(500, "boom at line 7"),
            "boom at line 7",
            false,
        ),
        (Reaction::Status(500, ""), "status 500", false),
        (
            Reaction::Status(404, "404 page not found"),
            "does not implement",
            false,
        ),
    ]
}

#[tokio::test]
async fn failed_join_is_reported_and_reverted() {
    check_all("Join", "Leave").await;
}

#[tokio::test]
async fn failed_endpoint_creation_is_reported_and_reverted() {
    check_all("CreateEndpoint", "DeleteEndpoint").await;
}

async fn check_all(method: &str, undo: &str) {
    for (reaction, response, may_be_done) in reactions() {
        let case = format!("{response} in {method}");
        let plugin = Plugin::start(&[SCOPE]);
        let driver = plugin.connect(DEADLINE, true).await.unwrap();
        plugin.react(method, reaction);

        let refused = call(&driver, method).await.unwrap_err().to_string();

        assert!(refused.starts_with("driver wire"), "{case}: {refused}");
        assert!(
            refused.contains(&format!("NetworkDriver.{method}")),
            "{case}: {refused}"
        );
        assert!(refused.contains(response), "{case}: {refused}");
        let undone = plugin.methods().iter().any(|received| received == undo);
        assert_eq!(undone, may_be_done, "{case}: {:?}", plugin.methods());
        plugin.react(method, Reaction::Json("{}".to_owned()));
        let next = call(&driver, method).await;
        assert!(next.is_ok(), "{case}: {next:?}");
    }
}

async fn call(driver: &dyn Driver, method: &str) -> Result<(), DriverError> {
    match method {
        "Join" => driver.join(&endpoint()).await.map(drop),
        _ => driver.create_endpoint(&endpoint()).await.map(drop),
    }
}

/// Invalid addresses, and changes of assigned ones.
#[tokio::test]
async fn invalid_or_changed_addresses_are_rejected_and_reverted() {
    let changed = "it changed an assigned IP or MAC address";
    let endpoints = [
        (r#"{"Interface":{"Address":"10.0.0.2/24"}}"#, changed),
        (r#"{"Interface":{"Address":"192.168.7.7/24"}}"#, changed),
        (
            r#"{"Interface":{"MacAddress":"no"}}"#,
            "MAC address \"no\": ",
        ),
        (
            r#"{"Interface":{"AddressIPv6":"nowhere"}}"#,
            "address \"nowhere\": ",
        ),
        (
            r#"{"Interface":{"AddressIPv6":"10.0.0.9/24"}}"#,
            "address \"10.0.0.9/24\" belongs to the other address family",
        ),
    ];
    for (answer, wrong) in endpoints {
        let plugin = Plugin::start(&[SCOPE, ("CreateEndpoint", answer)]);
        let driver = plugin.driver().await.unwrap();

        let refused = driver.create_endpoint(&endpoint()).await.unwrap_err();

        let expected =
            format!("driver wire broke the protocol: NetworkDriver.CreateEndpoint: {wrong}");
        let refused = refused.to_string();
        assert!(refused.starts_with(&expected), "{refused}");
        assert_eq!(plugin.methods().last().unwrap(), "DeleteEndpoint");
    }
    let joins = [
        (r#"{"Gateway":"10.0.0.1/24"}"#, "address \"10.0.0.1/24\""),
        (r#"{"GatewayIPv6":"?"}"#, "address \"?\""),
        (
            r#"{"StaticRoutes":[{"Destination":"x","RouteType":1}]}"#,
            "route to \"x\"",
        ),
        (
            r#"{"StaticRoutes":[{"Destination":"10.1.0.0/16","RouteType":0}]}"#,
            "address \"\"",
        ),
        (
            r#"{"StaticRoutes":[{"Destination":"10.1.0.0/16","RouteType":2}]}"#,
            "2 is not a valid route type",
        ),
    ];
    for (answer, wrong) in joins {
        let plugin = Plugin::start(&[SCOPE, ("Join", answer)]);
        let driver = plugin.driver().await.unwrap();

        let refused = driver.join(&endpoint()).await.unwrap_err().to_string();

        assert!(
            refused.contains("NetworkDriver.Join: ") && refused.contains(wrong),
            "{refused}"
        );
        assert_eq!(plugin.methods().last().unwrap(), "Leave");
    }
}

/// The socket disappears with the process. So the call cannot be reverted, and the next process has no state to revert.
#[tokio::test]
async fn plugin_crash_during_a_join_invalidates_only_its_driver() {
    let plugin = Plugin::start(&[SCOPE]);
    let driver = Arc::new(plugin.connect(DEADLINE, true).await.unwrap());
    let registry = Registry::new();
    registry
        .register("wire", Origin::Plugin, driver.clone())
        .unwrap();
    registry
        .register("null", Origin::BuiltIn, Arc::new(weft_contract::Null))
        .unwrap();
    plugin.react("Join", Reaction::Crash);

    let refused = driver.join(&endpoint()).await.unwrap_err();

    assert!(
        matches!(refused, DriverError::Unreachable { .. }),
        "{refused}"
    );
    let next = driver.leave(NETWORK, EndpointId(9)).await;
    assert!(
        next.is_ok(),
        "leaving an endpoint that never joined must succeed: {next:?}"
    );
    let again = driver.join(&endpoint()).await;
    assert!(again.is_err());
    assert!(driver.session().is_cancelled());
    let (wire, null) = (Name::new("wire").unwrap(), Name::new("null").unwrap());
    let gone = registry.get(&wire, Instant::default()).await.err();
    assert!(matches!(gone, Some(RegistryError::NotFound(_))));
    assert!(registry.get(&null, Instant::default()).await.is_ok());
}

/// If reverting fails, it is repeated before the next call of the same kind.
#[tokio::test]
async fn pending_revert_is_repeated_before_the_next_call() {
    let plugin = Plugin::start(&[SCOPE]);
    let driver = plugin.driver().await.unwrap();
    plugin.react("CreateNetwork", Reaction::Raw(Vec::new()));
    plugin.react("DeleteNetwork", Reaction::Raw(Vec::new()));
    driver.create_network(&network()).await.unwrap_err();
    let still = driver.create_network(&network()).await.unwrap_err();

    plugin.react("CreateNetwork", Reaction::Json("{}".to_owned()));
    plugin.react(
        "DeleteNetwork",
        Reaction::Json(r#"{"Err":"no such network"}"#.to_owned()),
    );
    driver.create_network(&network()).await.unwrap();

    assert!(
        still
            .to_string()
            .contains("has not reverted an earlier call yet"),
        "{still}"
    );
    let received = plugin.methods();
    let expected = [
        "CreateNetwork",
        "DeleteNetwork",
        "DeleteNetwork",
        "DeleteNetwork",
        "CreateNetwork",
    ];
    assert_eq!(received[1..], expected);
}

#[tokio::test]
async fn long_error_message_is_truncated() {
    let plugin = Plugin::start(&[SCOPE]);
    let driver = plugin.driver().await.unwrap();
    for answer in [
        format!(r#"{{"Err":"{}"}}"#, "é".repeat(1_000_000)),
        format!(r#"{{"Gateway":"{}"}}"#, "é".repeat(1_000_000)),
        format!(r#"{{"InterfaceName":"{}"}}"#, "é".repeat(1_000_000)),
    ] {
        plugin.react("Join", Reaction::Json(answer));

        let refused = driver.join(&endpoint()).await.unwrap_err().to_string();

        assert!(
            refused.chars().count() < 2100 && refused.contains('…'),
            "{refused:.200}"
        );
        assert!(refused.contains("NetworkDriver.Join"), "{refused}");
    }
}

/// After three timeouts, the circuit breaker rejects the next call immediately.
#[tokio::test]
async fn calls_fail_immediately_after_three_timeouts() {
    let plugin = Plugin::start(&[SCOPE]);
    let driver = plugin
        .connect(Duration::from_millis(50), true)
        .await
        .unwrap();
    plugin.react("EventNotify", Reaction::Hang);
    let batch = weft_contract::EventBatch {
        network: NETWORK,
        after: weft_contract::Position {
            stream: 1,
            revision: 0,
        },
        events: &[],
    };
    for _ in 0..3 {
        let late = driver.event_batch(batch).await.unwrap_err().to_string();
        assert!(
            late.contains("did not respond to NetworkDriver.EventNotify within 50ms"),
            "{late}"
        );
    }

    let refused = driver.event_batch(batch).await.unwrap_err().to_string();

    assert!(
        refused.contains("too many consecutive calls timed out"),
        "{refused}"
    );
}
