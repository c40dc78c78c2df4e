//! Compares overlay networks with the underlays that the nodes have published.

use std::collections::BTreeMap;

use futures_util::FutureExt;
use weft_contract::DriverError;
use weft_state::{
    diagnosis::fault::{FaultCode, FaultSubject, NodeFault},
    model::{Name, NetworkRecord, NodeId},
    overlay::{MtuFit, Underlay, UnderlayRecord, is_encrypted, mtu_option},
    tables::UNDERLAYS,
};
use weft_transport::Handle;

use crate::{
    Context, ControllerError,
    context::{
        OVERLAY,
        faults::{FaultInputs, FaultSource, FoundFaults},
    },
};

/// Maximum number of texts about other nodes in the status.
const WARNINGS_MAX: usize = 5;
/// What to do about an underlay that is too small.
const REMEDY: &str = "raise the MTU of that interface";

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
            "{}: the interface of node {node} has MTU {}, which leaves {} for network {}",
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

/// Finds the nodes that networks do not fit.
pub(crate) struct MtuFaults {
    context: Context,
    handle: Handle,
}

impl MtuFaults {
    pub(super) fn new(context: &Context, handle: &Handle) -> Self {
        Self {
            context: context.clone(),
            handle: handle.clone(),
        }
    }

    /// Returns the faults of these networks. It is a problem if this node cannot have IPv6.
    async fn find(&self, networks: &[NetworkRecord]) -> Result<Vec<NodeFault>, ControllerError> {
        let demands: Vec<_> = networks.iter().filter_map(MtuDemand::of).collect();
        if demands.is_empty() {
            return Ok(Vec::new());
        }
        let mut problems = Vec::new();
        let mut warnings = Vec::new();
        for (node, name, record) in named_underlays(&self.context, &self.handle).await? {
            for demand in &demands {
                let mut fit = demand.fit(&record);
                // The encryption lowers the MTU of the option.
                fit.too_large.take_if(|_| is_encrypted(demand.options));
                let Some(message) = demand.describe(fit, &name, &record) else {
                    continue;
                };
                if fit.lacks_ipv6 && node == self.context.node() {
                    let remedy = format!("{REMEDY}, and then restart its containers on this host");
                    let fault = FaultCode::Mtu.problem(FaultSubject::ThisNode, message);
                    problems.push(fault.with_remedy("; ", remedy));
                } else if warnings.len() < WARNINGS_MAX {
                    let fault = FaultCode::Mtu.warning(FaultSubject::Nodes(vec![node]), message);
                    warnings.push(fault.with_remedy("; ", REMEDY));
                }
            }
        }
        problems.append(&mut warnings);
        Ok(problems)
    }
}

impl FaultSource for MtuFaults {
    fn faults<'a>(&'a self, inputs: FaultInputs<'a>) -> FoundFaults<'a> {
        self.find(inputs.networks).boxed()
    }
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

fn refuse(misfit: Option<String>) -> Result<(), ControllerError> {
    let driver = OVERLAY.to_owned();
    misfit.map_or(Ok(()), |misfit| {
        let reason = format!("{misfit}; {REMEDY}");
        Err(DriverError::Refused { driver, reason }.into())
    })
}
