//! Changes of the options of a running overlay network: its MTU and its encryption.

use weft_contract::{
    DriverError, Options, ReconcileCause,
    basic_overlay::{check_changes, settings},
};
use weft_core::{
    model::NetworkRecord,
    overlay::{MtuFit, Underlay, is_encrypted, mtu_option},
};

use super::Overlay;

impl Overlay {
    /// Rejects options that cannot change, and an MTU with which the nodes of the network would drop packets.
    pub(super) async fn check_new_options(
        &self,
        network: &NetworkRecord,
        options: &Options,
    ) -> Result<(), DriverError> {
        check_changes(network, options)?;
        settings(options, self.underlay())?;
        let has_other_mtu = mtu_option(options) != mtu_option(&network.options);
        if !has_other_mtu && is_encrypted(options) == is_encrypted(&network.options) {
            return Ok(());
        }
        let fit_of = |underlay: &Underlay| MtuFit::of(options, network.has_ipv6(), *underlay);
        let underlays = self.underlays_in(network).await?.into_iter();
        let smallest = underlays
            .min_by_key(|it| fit_of(it).limit)
            .unwrap_or(self.underlay());
        let mut fit = fit_of(&smallest);
        // The encryption lowers an MTU that was set before.
        fit.too_large.take_if(|_| !has_other_mtu);
        let (limit, Some(problem)) = (fit.limit, fit.problem()) else {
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
        if !network.record.is_same(record) || (state.overlay.is_encrypted() && !is_encrypted) {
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
