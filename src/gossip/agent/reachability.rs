//! Whether other members reach a node at the address that it advertises.
//!
//! A node that receives no datagrams asks a member to connect to it: at its advertised address, and at the source address of the
//! request. So it learns which address to advertise, for example after it advertised the address of another interface. Members
//! report a node that calls them but does not respond at its advertised address.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    sync::{Arc, PoisonError},
    time::Duration,
    vec,
};

use bincode::{Decode, Encode};
use bytes::Bytes;
use tokio::{sync::watch, time::Instant};
use tracing_mutex::stdsync::Mutex;
use weft_protocol::{
    fault::{FaultCode, FaultSubject, NodeFault},
    membership::MemberUpdate,
    model::{NodeId, Vtep},
    paths::{TunnelPlan, wireguard_node},
    wire::codec,
};
use weft_transport::{
    Stopped,
    streams::{CallRejection, Caller, DirectSession, Service, StreamError},
};

use crate::{
    Agent,
    faults::{FaultReporter, Faults},
};

/// Time limit of the connection that checks the address of a node. Overload extends it.
const CONNECTED_WITHIN: Duration = Duration::from_millis(1_500);
/// Time limit for the answer of a member that checks this node's address.
pub(crate) const CHECKED_WITHIN: Duration = Duration::from_secs(4);
/// Interval at which the addresses of callers are checked.
const CHECK_EVERY: Duration = Duration::from_secs(5);
/// For how long a call shows that the caller is running.
const RECENT: Duration = Duration::from_secs(15);
/// For how long the start of a copy of this node is reported.
const COPY_REPORTED_FOR: Duration = Duration::from_mins(10);
/// Maximum number of callers that are checked at a time. Others are checked later.
const CHECKS_MAX: usize = 8;
/// Maximum number of callers that are remembered. Further ones are not checked.
const CALLERS_MAX: usize = 1_024;

/// Asks a member whether it reaches the calling node.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct ReachabilityRequest {
    /// The state of the calling node, with its advertised address.
    member: MemberUpdate,
    /// The address at which it called.
    called: SocketAddr,
}

/// Result of a check of this node's addresses by another member.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Reachability {
    /// Whether the member reaches this node at its advertised address.
    pub at_advertised: bool,
    /// The source address of this node's connection to the member.
    pub source: IpAddr,
    /// Whether the member reaches this node at the source address.
    pub at_source: bool,
}

/// The last call of a member.
#[derive(Clone, Copy, Debug)]
struct LastCall {
    source: IpAddr,
    at: Instant,
    /// The address that the member advertised, and when this node did not reach it there.
    silent: Option<(SocketAddr, Instant)>,
}

/// Evidence about addresses from the calls of other members.
#[derive(Debug, Default)]
struct Callers {
    last: Mutex<BTreeMap<NodeId, LastCall>>,
    /// The sources of all calls outside the tunnels since the start.
    direct: watch::Sender<BTreeSet<IpAddr>>,
    /// The address at which a member without other contacts last reached this node, if it is not the advertised one.
    called_at: Mutex<Option<(IpAddr, Instant)>>,
    /// The source of the last call with the certificate of this node.
    copy_at: Mutex<Option<(IpAddr, Instant)>>,
}

impl Callers {
    fn record(&self, node: NodeId, source: IpAddr) {
        if wireguard_node(Vtep(source)).is_none() {
            self.direct.send_if_modified(|direct| {
                direct.len() < CALLERS_MAX && direct.insert(source.to_canonical())
            });
        }
        let mut last = self.last.lock().unwrap_or_else(PoisonError::into_inner);
        if last.len() < CALLERS_MAX || last.contains_key(&node) {
            let call = LastCall {
                source: source.to_canonical(),
                at: Instant::now(),
                silent: last.get(&node).and_then(|call| call.silent),
            };
            last.insert(node, call);
        }
    }

    /// Records whether a caller responds at the address that it advertises.
    fn record_check(&self, node: NodeId, silent: Option<SocketAddr>) {
        let mut last = self.last.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(call) = last.get_mut(&node) {
            call.silent = silent.map(|address| (address, Instant::now()));
        }
    }

    /// Returns the members that called recently.
    fn recent(&self) -> BTreeMap<NodeId, LastCall> {
        let mut last = self.last.lock().unwrap_or_else(PoisonError::into_inner);
        last.retain(|_, call| call.at.elapsed() < RECENT);
        last.clone()
    }
}

/// Checks whether nodes reach each other at their advertised addresses, and reports the faults of background tasks.
#[derive(Clone)]
pub struct PeerReachability {
    agent: Arc<Agent>,
    own_address: Arc<FaultReporter>,
    member_addresses: Arc<FaultReporter>,
    /// The faults of [`Self::report_faults`], by the name of the task.
    external: Arc<Mutex<BTreeMap<&'static str, Arc<FaultReporter>>>>,
    callers: Arc<Callers>,
}

impl PeerReachability {
    #[doc(hidden)]
    pub fn new(agent: &Agent) -> Self {
        Self {
            agent: Arc::new(agent.clone()),
            own_address: agent.reporters.register(),
            member_addresses: agent.reporters.register(),
            external: Arc::default(),
            callers: Arc::default(),
        }
    }

    /// Follows the sources of all calls outside the tunnels since the start.
    #[doc(hidden)]
    pub fn direct_callers(&self) -> watch::Receiver<BTreeSet<IpAddr>> {
        self.callers.direct.subscribe()
    }

    /// Replaces the faults that the task `source` reported before.
    pub fn report_faults(&self, source: &'static str, found: Faults) {
        self.report_faults_as(FaultCode::External, source, found);
    }

    /// As [`Self::report_faults`], with their code.
    #[doc(hidden)]
    pub fn report_faults_as(&self, code: FaultCode, source: &'static str, found: Faults) {
        let reporter = {
            let mut external = self.external.lock().unwrap_or_else(PoisonError::into_inner);
            let register = || self.agent.reporters.register();
            external.entry(source).or_insert_with(register).clone()
        };
        let problem = |text| code.problem(FaultSubject::ThisNode, text);
        let warning = |text| code.warning(FaultSubject::ThisNode, text);
        let problems = found.problems.into_iter().map(problem);
        reporter.report(problems.chain(found.warnings.into_iter().map(warning)));
    }

    /// Replaces the fault of this node's advertised address.
    #[doc(hidden)]
    pub fn report_own_address(&self, fault: Option<NodeFault>) {
        self.own_address.report(fault);
    }

    #[doc(hidden)]
    pub fn record_caller(&self, caller: Caller) {
        let source = caller.addr.ip();
        match caller.node {
            Some(node) if node != self.agent.node => self.callers.record(node, source),
            Some(_) if !weft_transport::host_address::is_own(source) => {
                let copy = self.callers.copy_at.lock();
                *copy.unwrap_or_else(PoisonError::into_inner) = Some((source, Instant::now()));
            }
            Some(_) | None => {}
        }
    }

    /// Returns the warning if a copy of this node has recently checked whether its id is in use.
    fn copy_warning(&self) -> Option<NodeFault> {
        let copy = *self
            .callers
            .copy_at
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        let (source, _) = copy.filter(|(_, at)| at.elapsed() < COPY_REPORTED_FOR)?;
        let message = format!(
            "a daemon at {source} has started with a copy of the data directory of this node, which keeps its identity"
        );
        let fault = FaultCode::MemberAddress.warning(FaultSubject::ThisNode, message);
        Some(fault.with_remedy(
            ": ",
            "empty the data directory of that host, and join it as a new node",
        ))
    }

    /// Returns the address at which a member has just reached this node, if it is not the advertised one.
    pub fn called_at(&self) -> Option<IpAddr> {
        let called = self.callers.called_at.lock();
        let called = *called.unwrap_or_else(PoisonError::into_inner);
        let recent = called.filter(|(_, at)| at.elapsed() < RECENT);
        recent.map(|(address, _)| address)
    }

    /// Asks the member at `addr` whether it reaches this node. The member also learns this node's current address.
    pub async fn check_reachability(
        &self,
        node: NodeId,
        addr: SocketAddr,
    ) -> Result<Reachability, StreamError> {
        self.check_within(node, addr, CHECKED_WITHIN).await
    }

    #[doc(hidden)]
    pub async fn check_within(
        &self,
        node: NodeId,
        addr: SocketAddr,
        limit: Duration,
    ) -> Result<Reachability, StreamError> {
        self.check_in(&mut self.agent.dialer.session(node, addr), limit)
            .await
    }

    pub(crate) async fn check_in(
        &self,
        session: &mut DirectSession<'_>,
        limit: Duration,
    ) -> Result<Reachability, StreamError> {
        let addr = session.address();
        let ours = self.agent.handle.own_state().await;
        let member =
            ours.map_err(|stopped| StreamError::Refused(CallRejection(stopped.to_string())))?;
        let request = codec::encode(&ReachabilityRequest {
            member,
            called: addr,
        });
        let answer = session.call(Service::Reachability, &request, limit);
        codec::decode(&answer.await?).map_err(|malformed| StreamError::BadAnswer {
            addr,
            reason: malformed.to_string(),
        })
    }

    /// Connects to the caller. Only addresses that it advertises or uses are contacted.
    pub(crate) async fn answer_reachability(
        &self,
        from: NodeId,
        source: IpAddr,
        request: &[u8],
    ) -> Result<Bytes, CallRejection> {
        let request: ReachabilityRequest =
            codec::decode(request).map_err(|malformed| CallRejection(malformed.to_string()))?;
        let (advertised, source) = (request.member.identity.addr, source.to_canonical());
        if request.member.identity.node != from {
            return Err(CallRejection(
                "the request describes another node".to_owned(),
            ));
        }
        let ours = self.agent.handle.own_state().await;
        let ours = ours.map_err(|stopped| CallRejection(stopped.to_string()))?;
        let called = request.called.ip();
        let is_other = called != ours.identity.addr.ip();
        let seen = self.callers.called_at.lock();
        *seen.unwrap_or_else(PoisonError::into_inner) = is_other.then(|| (called, Instant::now()));

        let at_source = SocketAddr::new(source, advertised.port());
        let (at_advertised, at_source) = match advertised == at_source {
            true => {
                let answers = self.answers_at(from, advertised).await;
                (answers, answers)
            }
            false => tokio::join!(
                self.answers_at(from, advertised),
                self.answers_at(from, at_source)
            ),
        };
        let silent = (!at_advertised).then_some(advertised);
        self.callers.record_check(from, silent);
        if at_advertised {
            // This node may not know the caller yet, or only its former address.
            let reported = self.agent.handle.apply_members(vec![request.member]).await;
            reported.map_err(|stopped| CallRejection(stopped.to_string()))?;
        }
        Ok(codec::encode(&Reachability {
            at_advertised,
            source,
            at_source,
        })
        .into())
    }

    async fn answers_at(&self, node: NodeId, addr: SocketAddr) -> bool {
        let slowdown = self.agent.handle.slowdown().await.unwrap_or(1);
        let there = self
            .agent
            .dialer
            .node_at(addr, CONNECTED_WITHIN * slowdown)
            .await;
        there.is_ok_and(|there| there == node)
    }

    /// Reports members that call this node but do not respond at their advertised address.
    #[doc(hidden)]
    pub async fn report_unreachable_callers(self) -> Result<(), Stopped> {
        let mut silent: BTreeSet<NodeId> = BTreeSet::new();
        loop {
            self.agent.clock.next_tick(CHECK_EVERY).await;
            let callers = self.callers.recent();
            let members = match callers.is_empty() {
                true => Vec::new(),
                false => self.agent.handle.members().await?,
            };
            let plan = self.agent.handle.path_plan().borrow().clone();
            let suspicious = members.iter().filter_map(|member| {
                // The paths report the faults of such a member.
                let tunnel = plan.tunnels.get(&member.node);
                let call = callers.get(&member.node);
                let call = call.filter(|_| !tunnel.is_some_and(TunnelPlan::is_needed))?;
                let is_elsewhere = call.source != member.addr.ip() && member.health.direct == 0;
                // A member without contacts repeats its question, until it has another address.
                let silent = call.silent.filter(|(_, at)| at.elapsed() < RECENT);
                let silent = silent.map(|(address, _)| address);
                let address = silent.or(is_elsewhere.then_some(member.addr))?;
                Some((member.node, address, call.source))
            });
            let (mut warnings, before) = (Vec::new(), std::mem::take(&mut silent));
            for (node, address, source) in suspicious.take(CHECKS_MAX) {
                if self.answers_at(node, address).await {
                    self.callers.record_check(node, None);
                    continue;
                }
                silent.insert(node);
                // The node may be about to correct its address itself.
                if before.contains(&node) {
                    warnings.push(self.describe(node, address, source).await);
                }
            }
            warnings.extend(self.copy_warning());
            self.member_addresses.report(warnings);
        }
    }

    async fn describe(&self, node: NodeId, address: SocketAddr, source: IpAddr) -> NodeFault {
        let name = self.agent.name_of(node).await.unwrap_or_default();
        let name = name.map_or_else(|| node.to_string(), |name| name.to_string());
        let remedy = if source == address.ip() {
            format!("open UDP and TCP port {} on {name}", address.port())
        } else {
            let advertise = self.agent.front_end().advertise;
            format!("its connections come from {source}: start {name} with {advertise} {source}")
        };
        let message = format!("{name} is running, but does not respond at its address {address}");
        let fault = FaultCode::MemberAddress.warning(FaultSubject::Nodes(vec![node]), message);
        fault.with_remedy("; ", remedy)
    }
}
