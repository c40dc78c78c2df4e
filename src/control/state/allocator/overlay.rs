//! VNIs of overlay networks: one per subnet, of either family.
//!
//! VNIs are only allocated and released by [`network_allocate`] and [`network_free`], when a Raft command is applied. The
//! driver on each node receives the VNIs with the subnets. Other options are not evaluated here.

use std::collections::BTreeMap;

use super::{
    AllocatorError, VXLANID_LIST,
    vni::{VniSet, parse_list},
};
use crate::model::{Subnet, Vni};

/// Allocates one VNI for each of `subnets` subnets: first those in the option's list, then the next free ones.
///
/// On an error, no resource remains allocated.
pub(super) fn network_allocate(
    vnis: &mut VniSet,
    options: &BTreeMap<String, String>,
    subnets: usize,
) -> Result<Vec<Vni>, AllocatorError> {
    let wanted = parse_list(options)?;
    let last = vnis.last;
    let mut taken = Vec::with_capacity(subnets);
    for i in 0..subnets {
        let next = match wanted.get(i) {
            Some(vni) => vnis.take(*vni).map(|()| *vni),
            None => vnis.choose(),
        };
        match next {
            Ok(vni) => taken.push(vni),
            Err(refused) => {
                network_free(vnis, &taken);
                vnis.last = last;
                return Err(refused);
            }
        }
    }
    Ok(taken)
}

/// Releases the VNIs of a network.
pub(super) fn network_free(vnis: &mut VniSet, taken: &[Vni]) {
    for vni in taken {
        vnis.release(*vni);
    }
}

/// Returns the option that requests the VNIs of these subnets: a network that is created again with it gets the same VNIs.
pub fn vxlanid_option(subnets: &[Subnet]) -> Option<(String, String)> {
    let vnis: Option<Vec<String>> = subnets
        .iter()
        .map(|subnet| Some(subnet.vni?.to_string()))
        .collect();
    let list = vnis.filter(|vnis| !vnis.is_empty())?.join(",");
    Some((VXLANID_LIST.to_owned(), list))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list(text: &str) -> BTreeMap<String, String> {
        BTreeMap::from([(VXLANID_LIST.to_owned(), text.to_owned())])
    }

    fn raw(vnis: Result<Vec<Vni>, AllocatorError>) -> Vec<u32> {
        vnis.unwrap().into_iter().map(Vni::get).collect()
    }

    #[test]
    fn requested_vnis_come_first_and_missing_ones_are_chosen() {
        let mut vnis = VniSet::default();

        assert_eq!(
            raw(network_allocate(&mut vnis, &BTreeMap::new(), 2)),
            [4096, 4097]
        );
        assert_eq!(raw(network_allocate(&mut vnis, &list("7,8,9"), 2)), [7, 8]);
        assert_eq!(raw(network_allocate(&mut vnis, &list("9"), 2)), [9, 4098]);
    }

    #[test]
    fn error_leaves_no_vni_allocated() {
        let mut vnis = VniSet::default();
        network_allocate(&mut vnis, &list("4100"), 1).unwrap();
        let before = vnis.clone();

        let refused = network_allocate(&mut vnis, &list("5,4100"), 2);

        let in_use = Vni::new(4100).unwrap();
        assert_eq!(refused, Err(AllocatorError::VniInUse(in_use)));
        assert_eq!(vnis, before);
        let twice = network_allocate(&mut vnis, &list("5,5"), 2);
        assert!(twice.is_err());
        assert_eq!(vnis, before);
    }

    #[test]
    fn released_vni_can_be_allocated_again() {
        let mut vnis = VniSet::default();
        let taken = network_allocate(&mut vnis, &list("7,8"), 2).unwrap();

        network_free(&mut vnis, &taken);

        assert_eq!(network_allocate(&mut vnis, &list("7,8"), 2), Ok(taken));
    }
}
