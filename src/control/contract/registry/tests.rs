//! Tests of the registry. The expected behaviour is that of libnetwork's driver registry.

use std::{
    net::IpAddr,
    sync::atomic::{AtomicUsize, Ordering},
};

use tokio_util::sync::CancellationToken;

use super::*;
use crate::{AddressRequest, IpamCapability, IpamError, Pool, PoolRequest, Spaces};

#[test]
fn blank_name_is_rejected() {
    let registry = Registry::new();

    for blank in ["", " ", "\t"] {
        let refused = registry.register(blank, Origin::Plugin, Arc::new(Null));
        assert!(matches!(refused, Err(RegistryError::Name(_))));
    }
}

#[test]
fn built_in_driver_cannot_be_replaced() {
    let registry = Registry::new();
    registry
        .register("null", Origin::BuiltIn, Arc::new(Null))
        .unwrap();

    for origin in [Origin::BuiltIn, Origin::Plugin] {
        let refused = registry.register("null", origin, Arc::new(Null));
        assert!(matches!(refused, Err(RegistryError::BuiltIn(_))));
    }
}

#[test]
fn new_registration_replaces_a_plugin() {
    let registry = Registry::new();
    let (first, second) = (plugin(), plugin());
    registry
        .register("wire", Origin::Plugin, first.clone())
        .unwrap();

    registry
        .register("wire", Origin::Plugin, second.clone())
        .unwrap();

    let found = registry.driver(&name("wire")).unwrap();
    assert!(Arc::ptr_eq(&found, &second));
    assert!(!Arc::ptr_eq(&found, &first));
}

#[test]
fn rejected_driver_is_not_registered() {
    let veto: Notify = Arc::new(|_, _| Err(Veto("no room".to_owned())));
    let registry = Registry::new().with_notify(veto);

    let refused = registry.register("wire", Origin::Plugin, Arc::new(Null));

    assert!(matches!(refused, Err(RegistryError::Vetoed { .. })));
    assert!(registry.driver(&name("wire")).is_none());
}

#[test]
fn walk_uses_a_snapshot_and_permits_registrations() {
    let registry = Registry::new();
    for text in ["a", "b", "c"] {
        registry
            .register(text, Origin::Plugin, Arc::new(Null))
            .unwrap();
    }
    let mut seen = Vec::new();

    registry.walk(|name, driver| {
        seen.push(name.to_string());
        let next = format!("{name}-2");
        registry
            .register(&next, Origin::Plugin, driver.clone())
            .unwrap();
        match seen.len() {
            2 => ControlFlow::Break(()),
            _ => ControlFlow::Continue(()),
        }
    });

    assert_eq!(seen, ["a", "b"]);
    assert!(registry.has(&name("b-2")));
}

#[test]
fn drivers_and_allocators_are_registered_independently() {
    let registry = Registry::new();
    let overlay = Arc::new(Agreed::OVERLAY);
    let origin = Origin::BuiltIn;

    registry
        .register_allocator("overlay", origin, overlay.clone())
        .unwrap();

    assert!(registry.has(&name("overlay")));
    assert!(registry.driver(&name("overlay")).is_none());
    let found = registry.allocator(&name("overlay")).unwrap();
    assert_eq!(found.needs(), Agreed::OVERLAY.0);
    assert!(registry.allocator(&name("null")).is_none());
    let blank = registry.register_allocator(" ", Origin::Plugin, overlay.clone());
    assert!(matches!(blank, Err(RegistryError::Name(_))));
    let taken = registry.register_allocator("overlay", Origin::Plugin, overlay.clone());
    assert!(matches!(taken, Err(RegistryError::BuiltIn(_))));
    let (first, second) = (
        Arc::new(Agreed::OVERLAY),
        overlay as Arc<dyn NetworkAllocator>,
    );
    for allocator in [first, second.clone()] {
        registry
            .register_allocator("wire", Origin::Plugin, allocator)
            .unwrap();
    }
    assert!(Arc::ptr_eq(
        &registry.allocator(&name("wire")).unwrap(),
        &second
    ));
}

/// One lookup in the source returns both parts of the plugin, and each can be requested separately.
#[tokio::test]
async fn plugin_is_found_as_driver_and_as_allocator() {
    let source = Arc::new(Source::new(Ok(())));
    let registry = Registry::new().with_source(source.clone());

    let allocator = registry.get_allocator(&name("wire"), at(0)).await.unwrap();
    let driver = registry.get(&name("wire"), at(0)).await;

    assert!(allocator.is_some_and(|allocator| allocator.needs() == Agreed::OVERLAY.0));
    assert!(driver.is_ok());
    assert_eq!(source.asked(), 1);
}

#[tokio::test]
async fn driver_from_the_source_is_registered() {
    let source = Arc::new(Source::new(Ok(())));
    let registry = Registry::new().with_source(source.clone());

    registry.get(&name("wire"), at(0)).await.unwrap();
    registry.get(&name("wire"), at(0)).await.unwrap();

    assert_eq!(source.asked(), 1);
}

#[tokio::test]
async fn concurrent_lookups_return_the_same_driver() {
    let source = Arc::new(Source::new(Ok(())));
    let registry = Registry::new().with_source(source.clone());
    let wire = name("wire");

    let (one, other) = tokio::join!(registry.get(&wire, at(0)), registry.get(&wire, at(0)));

    assert_eq!(source.asked(), 2);
    let (one, other) = (one.unwrap(), other.unwrap());
    assert!(Arc::ptr_eq(&one, &other));
    assert!(Arc::ptr_eq(&one, &registry.driver(&wire).unwrap()));
}

#[tokio::test]
async fn unsuccessful_lookup_is_cached_for_a_limited_time() {
    let source = Arc::new(Source::new(Err(SourceError::NotFound)));
    let registry = Registry::new().with_source(source.clone());

    for (second, asked) in [(0, 1), (1, 1), (2, 2)] {
        let missing = registry.get(&name("wire"), at(second)).await.err();

        assert!(matches!(missing, Some(RegistryError::NotFound(_))));
        assert_eq!(source.asked(), asked);
    }
}

#[tokio::test]
async fn broken_plugin_is_not_reported_as_missing() {
    let source = Source::new(Err(SourceError::Broken("refused".to_owned())));
    let registry = Registry::new().with_source(Arc::new(source));

    let broken = registry.get(&name("wire"), at(0)).await.err();

    assert!(matches!(broken, Some(RegistryError::Plugin { .. })));
}

#[tokio::test]
async fn unknown_name_is_not_found_without_a_source() {
    let missing = Registry::new().get(&name("wire"), at(0)).await.err();

    assert!(matches!(missing, Some(RegistryError::NotFound(_))));
}

struct Source {
    answer: Result<(), SourceError>,
    asked: AtomicUsize,
}

impl Source {
    fn new(answer: Result<(), SourceError>) -> Self {
        Self {
            answer,
            asked: AtomicUsize::new(0),
        }
    }

    fn asked(&self) -> usize {
        self.asked.load(Ordering::SeqCst)
    }
}

impl DriverSource for Source {
    fn get<'a>(&'a self, _: &'a Name) -> BoxFuture<'a, Result<SourceLookup, SourceError>> {
        self.asked.fetch_add(1, Ordering::SeqCst);
        let answer = self.answer.clone().map(|()| SourceLookup {
            driver: plugin(),
            allocator: Some(Arc::new(Agreed::OVERLAY)),
        });
        Box::pin(async {
            // Let other tasks call the source concurrently.
            tokio::task::yield_now().await;
            answer
        })
    }
}

fn plugin() -> Arc<dyn Driver> {
    Arc::new(crate::basic_overlay::OverlayWithoutKernel::new(
        IpAddr::from([192, 0, 2, 1]),
    ))
}

fn name(text: &str) -> Name {
    Name::new(text).unwrap()
}

fn at(seconds: u64) -> Instant {
    Instant::from_start(Duration::from_secs(seconds))
}

/// A network driver with the same name does not matter.
#[tokio::test]
async fn ipam_drivers_are_registered_separately() {
    let registry = Registry::new();
    let (built_in, first, second) = (ipam(), ipam(), ipam());
    registry
        .register_ipam("leader", Origin::BuiltIn, built_in)
        .unwrap();
    let default = registry.register_ipam(DEFAULT_IPAM, Origin::Plugin, ipam());
    assert!(matches!(default, Err(RegistryError::BuiltIn(_))));
    registry
        .register_ipam("pools", Origin::Plugin, first.clone())
        .unwrap();
    registry
        .register_ipam("pools", Origin::Plugin, second.clone())
        .unwrap();

    let blank = registry.register_ipam(" ", Origin::Plugin, ipam());
    let taken = registry.register_ipam("leader", Origin::Plugin, ipam());
    let found = registry.ipam(&name("pools"), at(0)).await.unwrap();
    let missing = registry.ipam(&name("nope"), at(0)).await.err();

    assert!(matches!(blank, Err(RegistryError::Name(_))));
    assert!(matches!(taken, Err(RegistryError::BuiltIn(_))));
    assert!(Arc::ptr_eq(&found, &second));
    assert!(matches!(missing, Some(RegistryError::NotFound(_))));
    assert!(registry.driver(&name("pools")).is_none());

    // A driver whose plugin has lost its state is no longer returned.
    second.session().cancel();
    let gone = registry.ipam(&name("pools"), at(0)).await.err();
    assert!(matches!(gone, Some(RegistryError::NotFound(_))));
}

/// An unsuccessful lookup is cached for one kind of driver only.
#[tokio::test]
async fn ipam_driver_is_found_after_a_lookup_as_network_driver_failed() {
    let source = Arc::new(Source::new(Err(SourceError::NotFound)));
    let registry = Registry::new().with_source(source);

    let missing = registry.get(&name("pools"), at(0)).await.err();
    registry
        .register_ipam("pools", Origin::Plugin, ipam())
        .unwrap();

    assert!(matches!(missing, Some(RegistryError::NotFound(_))));
    assert!(registry.ipam(&name("pools"), at(0)).await.is_ok());
}

fn ipam() -> Arc<dyn IpamDriver> {
    Arc::new(Empty::default())
}

/// An IPAM driver without pools.
#[derive(Default)]
struct Empty {
    session: CancellationToken,
}

impl Empty {
    fn nothing<T: Send + 'static>() -> BoxFuture<'static, Result<T, IpamError>> {
        Box::pin(std::future::ready(Err(IpamError::Overlap { tried: 0 })))
    }
}

impl IpamDriver for Empty {
    fn capability(&self) -> IpamCapability {
        IpamCapability::default()
    }

    fn spaces(&self) -> Spaces {
        Spaces::default()
    }

    fn request_pool<'a>(&'a self, _: &'a PoolRequest) -> BoxFuture<'a, Result<Pool, IpamError>> {
        Self::nothing()
    }

    fn release_pool<'a>(&'a self, _: &'a str) -> BoxFuture<'a, Result<(), IpamError>> {
        Self::nothing()
    }

    fn request_address<'a>(
        &'a self,
        _: &'a Pool,
        _: AddressRequest,
    ) -> BoxFuture<'a, Result<IpAddr, IpamError>> {
        Self::nothing()
    }

    fn release_address<'a>(
        &'a self,
        _: &'a str,
        _: IpAddr,
    ) -> BoxFuture<'a, Result<(), IpamError>> {
        Self::nothing()
    }

    fn holds(&self, _: &str) -> bool {
        false
    }

    fn session(&self) -> CancellationToken {
        self.session.clone()
    }

    fn look(&self) -> BoxFuture<'_, ()> {
        Box::pin(std::future::ready(()))
    }
}
