//! Compares overlay networks with the underlays that the nodes have published.

use std::collections::BTreeMap;

use weft_core::{
    model::{Name, NetworkRecord, NodeId},
    overlay::{MtuFit, Underlay, UnderlayRecord, is_encrypted, mtu_option},
    tables::UNDERLAYS,
};
use weft_driver::DriverError;
use weft_transport::Handle;

use crate::{Context, ControllerError, Faults, status::OVERLAY};

/// Maximum number of texts about other nodes in the status.
const WARNINGS_MAX: usize = 5;

/// What determines the MTU of a network.
pub(crate) struct MtuDemand<'a> {
    pub(crate) name: &'a Name,
    pub(crate) options: &'a BTreeMap<String, String>,
    pub(crate) has_ipv6: bool,
}

impl<'a> MtuDemand<'a> {
    /// Returns `None` for a network that fits every underlay.
    fn of(network: &'a NetworkRecord) -> Option<Self> {
        let (options, has_ipv6) = (&network.options, network.has_ipv6());
        let is_limited = has_ipv6 || mtu_option(options).is_some();
        (is_limited && network.driver.as_str() == OVERLAY).then_some(Self {
            name: &network.name,
            options,
            has_ipv6,
        })
    }

    fn fit(&self, record: &UnderlayRecord) -> MtuFit {
        let underlay = Underlay {
            mtu: record.mtu,
            ..Underlay::assumed(record.vtep)
        };
        MtuFit::of(self.options, self.has_ipv6, underlay)
    }

    fn describe(&self, fit: MtuFit, node: &Name, record: &UnderlayRecord) -> Option<String> {
        Some(format!(
            "{}: the interface of node {node} has MTU {}, which leaves {} for network {}; raise the MTU of that interface",
            fit.problem()?,
            record.mtu,
            fit.limit,
            self.name
        ))
    }

    /// Rejects a new network that does not fit the underlay of a live node.
    pub(crate) async fn check_all(
        &self,
        context: &Context,
        handle: &Handle,
    ) -> Result<(), ControllerError> {
        if !self.has_ipv6 && mtu_option(self.options).is_none() {
            return Ok(());
        }
        let underlays = named_underlays(context, handle).await?;
        let smallest = underlays
            .iter()
            .min_by_key(|(.., record)| self.fit(record).limit);
        refuse(smallest.and_then(|(_, node, record)| self.describe(self.fit(record), node, record)))
    }
}

/// Rejects a new endpoint that would not get its IPv6 address on this node.
pub(crate) async fn check_join(
    context: &Context,
    handle: &Handle,
    network: &NetworkRecord,
) -> Result<(), ControllerError> {
    let Some(demand) = MtuDemand::of(network).filter(|demand| demand.has_ipv6) else {
        return Ok(());
    };
    let Some(own) = handle.record(UNDERLAYS, context.node()).await? else {
        return Ok(());
    };
    let fit = demand.fit(&own);
    refuse(
        demand
            .describe(fit, context.own_name(), &own)
            .filter(|_| fit.lacks_ipv6),
    )
}

/// Describes the nodes that networks do not fit. It is a problem if this node cannot have IPv6.
pub(crate) async fn faults(
    context: &Context,
    handle: &Handle,
    networks: &[NetworkRecord],
) -> Result<Faults, ControllerError> {
    let mut faults = Faults::default();
    let demands: Vec<_> = networks.iter().filter_map(MtuDemand::of).collect();
    if demands.is_empty() {
        return Ok(faults);
    }
    for (node, name, record) in named_underlays(context, handle).await? {
        for demand in &demands {
            let mut fit = demand.fit(&record);
            // The encryption lowers the MTU of the option.
            fit.too_large.take_if(|_| is_encrypted(demand.options));
            match demand.describe(fit, &name, &record) {
                Some(text) if fit.lacks_ipv6 && node == context.node() => {
                    faults.problems.push(format!(
                        "{text}, and then restart its containers on this host"
                    ));
                }
                text => faults.warnings.extend(text),
            }
        }
    }
    faults.warnings.truncate(WARNINGS_MAX);
    Ok(faults)
}

async fn named_underlays(
    context: &Context,
    handle: &Handle,
) -> Result<Vec<(NodeId, Name, UnderlayRecord)>, ControllerError> {
    let mut names = context.node_names().await?;
    let rows = handle.rows(UNDERLAYS).await?.into_iter();
    Ok(rows
        .filter_map(|row| Some((row.key, names.remove(&row.key)?, row.record)))
        .collect())
}

fn refuse(reason: Option<String>) -> Result<(), ControllerError> {
    let driver = OVERLAY.to_owned();
    reason.map_or(Ok(()), |reason| {
        Err(DriverError::Refused { driver, reason }.into())
    })
}
