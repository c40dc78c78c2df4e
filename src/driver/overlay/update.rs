//! Changes of the options of a running overlay network: its MTU and its encryption.

use super::{
    Overlay,
    options::{check_changes, mtu_option, settings},
};
use crate::{
    DriverError, Options, ReconcileCause,
    core::{
        model::NetworkRecord,
        overlay::{TunnelSettings, Underlay, is_encrypted},
    },
};

impl Overlay {
    /// Rejects options that cannot change, and an MTU with which the nodes of the network would drop packets.
    pub(super) async fn check_new_options(
        &self,
        network: &NetworkRecord,
        options: &Options,
    ) -> Result<(), DriverError> {
        check_changes(network, options)?;
        // Without the limit of the encryption.
        let requested = settings(options, self.underlay())?.mtu;
        let has_other_mtu = mtu_option(options) != mtu_option(&network.options);
        if !has_other_mtu && is_encrypted(options) == is_encrypted(&network.options) {
            return Ok(());
        }
        let limit_of = |underlay: &Underlay| match is_encrypted(options) {
            true => underlay.encrypted(self.node).settings().mtu,
            false => underlay.settings().mtu,
        };
        let underlays = self.underlays_in(network).await?.into_iter();
        let smallest = underlays.min_by_key(limit_of).unwrap_or(self.underlay());
        let limit = limit_of(&smallest);
        let has_ipv6 = network
            .subnets
            .iter()
            .any(|subnet| subnet.gateway.is_ipv6());
        let problem = if has_other_mtu && mtu_option(options).is_some() && requested > limit {
            format!("MTU {requested} is too large")
        } else if has_ipv6 && limit < TunnelSettings::MTU_MIN {
            format!("IPv6 needs an MTU of {}", TunnelSettings::MTU_MIN)
        } else {
            return Ok(());
        };
        Err(DriverError::Refused {
            driver: network.driver.to_string(),
            reason: format!(
                "{problem}: the interface of host {} has MTU {}, which leaves {limit} for network {}; raise the MTU of that \
                 interface first",
                smallest.vtep.0, smallest.mtu, network.name
            ),
        })
    }

    /// Returns the underlays of the nodes that have endpoints in a network.
    async fn underlays_in(&self, network: &NetworkRecord) -> Result<Vec<Underlay>, DriverError> {
        let network = self.network(network.id)?;
        let state = network.state.lock().await;
        let mut underlays = self.underlays.of(state.overlay.vteps());
        underlays.extend((!state.endpoints.is_empty()).then(|| self.underlay()));
        Ok(underlays)
    }

    /// Applies the options of a record to the network and to the kernel.
    pub(super) async fn apply_options(&self, record: &NetworkRecord) -> Result<(), DriverError> {
        let network = self.network(record.id)?;
        let is_encrypted = is_encrypted(&record.options);
        let mut state = network.state.lock().await;
        if !network.is_same(record) || (state.overlay.is_encrypted() && !is_encrypted) {
            return Err(DriverError::NetworkExists(record.id));
        }
        let underlay = self.underlay_for(is_encrypted);
        let settings = settings(&record.options, underlay)?;
        if is_encrypted {
            // The status and each join report a failure. The network must stop sending plain text in any case.
            let _ = self.prepare_encryption(record).await;
        }
        state.options.clone_from(&record.options);
        state.overlay.set_vtep(underlay.vtep);
        state.overlay.set_settings(settings);
        state.apply(ReconcileCause::Underlay).await
    }
}
