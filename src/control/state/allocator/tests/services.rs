//! Tests of services in the allocator.

use super::*;
use crate::{model::ServiceSpec, tables::SERVICES};

#[test]
fn address_of_a_service_is_reserved_until_its_removal() {
    let mut allocator = TestAllocator::founded();
    let network = allocator
        .network(create("app", &[subnet("10.7.0.0/24")]))
        .id;
    let address = "10.7.0.2".parse().unwrap();
    let lease = Action::LeaseAddress {
        network,
        node: FOUNDER,
        address,
    };
    let web = change(network, "web", "80");

    allocator.apply(Action::ChangeService(web.clone())).unwrap();
    allocator.succeed();

    let reserved = Err(AllocatorError::AddressReserved(address));
    assert_eq!(allocator.apply(lease.clone()), reserved);
    let same_address = ServiceChange {
        addresses: vec![address],
        ..change(network, "api", "81")
    };
    assert_eq!(
        allocator.apply(Action::ChangeService(same_address)),
        reserved
    );
    let removal = ServiceChange {
        was: web.spec.clone(),
        spec: None,
        ..web
    };
    allocator.apply(Action::ChangeService(removal)).unwrap();
    assert!(allocator.apply(lease).is_ok());
}

#[test]
fn name_and_port_are_unique_until_the_network_is_removed() {
    let mut allocator = TestAllocator::founded();
    let [one, two] = [("one", "10.1.0.0/24"), ("two", "10.2.0.0/24")]
        .map(|(name, prefix)| allocator.network(create(name, &[subnet(prefix)])).id);
    let mut is_accepted = |action| allocator.apply(action).is_ok();
    let service = |network, name, port| Action::ChangeService(change(network, name, port));

    assert!(is_accepted(service(one, "web", "80")));
    assert!(!is_accepted(service(one, "web", "81")));
    assert!(!is_accepted(service(two, "web", "80:81")));
    assert!(is_accepted(Action::RemoveNetwork { id: one }));
    assert!(is_accepted(service(two, "web", "80:81")));

    let mut entries = allocator.allocator.cluster_log().0;
    entries.retain(|it| SERVICES.is(&it.table) && it.value.is_some());
    assert_eq!(entries.len(), 1);
}

#[test]
fn service_reserves_no_address_if_one_family_has_none() {
    let mut allocator = TestAllocator::founded();
    let subnets = [subnet("10.7.0.0/24"), subnet("fd00::/64")];
    let network = allocator.network(create("app", &subnets)).id;
    let on_gateway = ServiceChange {
        addresses: vec![allocator.allocator.networks()[&network].subnets[1].gateway],
        ..change(network, "web", "80")
    };

    let refused = allocator.apply(Action::ChangeService(on_gateway));

    assert!(matches!(refused, Err(AllocatorError::BadAddress { .. })));
    assert_eq!(allocator.allocator.blocks().count(), 0);
}

fn change(network: NetworkId, text: &str, published: &str) -> ServiceChange {
    let spec = ServiceSpec {
        publish: [published.parse().unwrap()].into(),
        ..ServiceSpec::default()
    };
    ServiceChange {
        network,
        name: name(text),
        was: None,
        spec: Some(spec),
        addresses: Vec::new(),
    }
}
