//! Decides from the facts of both ends which step of a connection fails first.
//!
//! A real packet outweighs an inference: firewall rules and limits count as a cause only if a probe has failed.

use std::{collections::BTreeMap, net::SocketAddr};

use super::{
    EndFacts, EndQuery, KernelFacts, KnownContainer, SandboxFacts, StepResult, Trace, TracePlan,
    TraceStage as Stage, TraceStep,
};
use crate::{
    diagnosis::{Check, Finding, Severity, cluster::tunnel_findings, list, quote},
    model::PortProtocol,
};

/// The first port that Linux chooses by default.
const EPHEMERAL_PORTS: u16 = 32_768;

/// A connection, and the answers of its two nodes.
pub struct TracedPath<'a> {
    /// The connection.
    pub plan: &'a TracePlan<'a>,
    /// The facts of the source, or why its node has not answered.
    pub source: Result<EndFacts, String>,
    /// The same for the destination.
    pub target: Result<EndFacts, String>,
}

impl TracedPath<'_> {
    /// Returns the steps up to the first that fails.
    pub fn steps(&self) -> Trace {
        let all = [
            Self::name,
            Self::address,
            Self::service,
            Self::route,
            Self::forwarding,
            Self::filter,
            Self::tunnel,
            Self::node,
            Self::container,
            Self::socket,
            Self::probe,
        ];
        let mut steps = Vec::from(all.map(|step| step(self)));
        let failed = steps.iter().position(|it| it.result == StepResult::Failed);
        steps.truncate(failed.map_or(usize::MAX, |at| at + 1));
        Trace { steps }
    }

    fn name(&self) -> TraceStep {
        let (plan, meaning) = (self.plan, &self.plan.meaning);
        let name = plan.outgoing.probe.as_ref().and_then(|it| it.name.as_ref());
        // Without its interface or route, the source cannot ask.
        let is_cut_off = [self.address(), self.route()].map(|it| it.result == StepResult::Failed);
        let resolved = sandbox(&self.source).and_then(|it| it.resolved.as_ref());
        let (Some(name), Some(resolved), [false, false]) = (name, resolved, is_cut_off) else {
            return Stage::Name.passed(meaning);
        };
        let source = plan.source.describe();
        let found = match resolved {
            Ok(all) if all.iter().any(|it| plan.addresses.contains(it)) => {
                return Stage::Name.passed(format!("{meaning}; {name} resolves to {}", list(all)));
            }
            Ok(all)
                if plan.backends.is_some()
                    && plan
                        .source
                        .record
                        .addresses()
                        .any(|own| all.contains(&own.0.addr())) =>
            {
                return Stage::Name.passed(format!(
                    "{meaning}; in {source}, which has that name, {name} resolves to the container itself"
                ));
            }
            Ok(all) if all.is_empty() => "no address".to_owned(),
            Ok(all) => list(all),
            // Loopback needs a neighbour entry, too.
            Err(error) => match self.cause(Stage::Name, |it| it.check == Check::Limits) {
                Some(failed) => return failed,
                None => error.clone(),
            },
        };
        Stage::Name.failed(format!(
            "{name} is {meaning}, but the DNS query of {source} has the result: {found}; see `weft doctor` on that node"
        ))
    }

    fn address(&self) -> TraceStep {
        let (source, query) = (self.plan.source, &self.plan.outgoing);
        match &self.source {
            Err(reason) => Stage::Address.failed(format!(
                "node {} of the source cannot be asked: {reason}",
                source.node_name
            )),
            Ok(facts) => interface(Stage::Address, source, query, facts),
        }
    }

    fn service(&self) -> TraceStep {
        let Some(backends) = &self.plan.backends else {
            return Stage::Service.skipped("the destination is not a service");
        };
        let chosen = self.plan.target.describe();
        (self.differing(Stage::Service, |it| &it.services))
            .unwrap_or_else(|| Stage::Service.passed(format!("{backends}; following {chosen}")))
    }

    fn route(&self) -> TraceStep {
        route(
            Stage::Route,
            self.plan.source,
            &self.plan.outgoing,
            &self.source,
        )
    }

    fn forwarding(&self) -> TraceStep {
        for (container, facts) in self.ends() {
            let node = &container.node_name;
            let Some(kernel) = &facts.kernel else {
                let driver = &self.plan.network.driver;
                return Stage::Forwarding.skipped(format!("driver {driver} has its own"));
            };
            if kernel.is_in_memory {
                return Stage::Forwarding.failed(format!(
                    "{node} runs without a data plane; `weft doctor` there shows the reason"
                ));
            }
            if !kernel.knows_peer && !self.is_local() {
                return Stage::Forwarding.failed(format!(
                    "{node} has not received the other endpoint; `weft debug verify` compares the replicas"
                ));
            }
        }
        (self.differing(Stage::Forwarding, |it| &it.forwarding))
            .unwrap_or_else(|| Stage::Forwarding.passed(format!("as desired on {}", self.nodes())))
    }

    fn filter(&self) -> TraceStep {
        if self.is_local() {
            return Stage::Filter.skipped("both containers are on one node");
        }
        let mut tunnels = self.ends().filter_map(|(_, it)| it.tunnel.as_ref());
        let is_blocked = tunnels.any(|it| it.is_blocked());
        let drops = |it: &Finding| is_blocked && it.explains.contains(&Check::Tunnels);
        (self.differing(Stage::Filter, |it| &it.filters))
            .or_else(|| self.cause(Stage::Filter, drops))
            .unwrap_or_else(|| {
                Stage::Filter.passed(format!(
                    "no input rule on {} drops the tunnel",
                    self.nodes()
                ))
            })
    }

    fn tunnel(&self) -> TraceStep {
        let measured = self.ends();
        let measured: Vec<_> = measured
            .filter_map(|(it, facts)| Some((it.node, facts.tunnel.as_ref()?)))
            .collect();
        // Probes need the other daemon.
        let Some((_, result)) = measured.first().filter(|_| self.target.is_ok()) else {
            return Stage::Tunnel.skipped(match self.is_local() {
                true => "both containers are on one node",
                false => "it cannot be probed",
            });
        };
        let ends = [self.plan.source, self.plan.target];
        let names = BTreeMap::from(ends.map(|it| (it.node, it.node_name.clone())));
        if let Some(found) = tunnel_findings(measured.iter().copied(), &names).pop() {
            return (self.cause(Stage::Tunnel, |it| it.check == Check::Limits))
                .unwrap_or_else(|| self.with_evidence(Stage::Tunnel.failed(found.finding.text)));
        }
        let kind = match result.wireguard_port {
            Some(port) => format!("encrypted, UDP port {port}"),
            None => format!("not encrypted, UDP port {}", result.port),
        };
        let (rtt, mtu) = (milliseconds(result.rtt_us.unwrap_or_default()), result.mtu);
        Stage::Tunnel.passed(format!("round trip {rtt}, no loss, MTU {mtu}, {kind}"))
    }

    fn node(&self) -> TraceStep {
        let node = &self.plan.target.node_name;
        match &self.target {
            Ok(_) => Stage::Node.passed(format!("{node} answers")),
            Err(reason) if self.arrives() == Some(true) => {
                Stage::Node.skipped(format!("{node} cannot be asked: {reason}"))
            }
            Err(reason) => Stage::Node.failed(format!(
                "{node} cannot be asked: {reason}; run `weft doctor` there"
            )),
        }
    }

    fn container(&self) -> TraceStep {
        let (target, query) = (self.plan.target, &self.plan.incoming);
        let Ok(facts) = &self.target else {
            return Stage::Container.skipped("its node cannot be asked");
        };
        let found = interface(Stage::Container, target, query, facts);
        let back = route(Stage::Container, target, query, &self.target);
        match facts
            .sandbox
            .as_ref()
            .and_then(|it| Some((it, it.firewall.as_ref()?)))
        {
            _ if found.result == StepResult::Failed => found,
            _ if back.result == StepResult::Failed => back,
            Some((sandbox, (firewall, command))) if self.connects() != Some(true) => {
                let commands = command.split(" && ").map(|it| sandbox.enter(it));
                let text = format!("{firewall} inside {} drops the port", target.describe());
                let commands = commands.collect::<Vec<_>>().join(" && ");
                // On a host, it would also open the port at the other interfaces.
                let commands = (!target.is_host()).then_some(commands);
                Stage::Container.failed(text).fixed_by(commands)
            }
            Some(_) | None => match unread_firewall(facts) {
                Some(unread) => {
                    Stage::Container.skipped(format!("{}; {}", found.text, unread.text))
                }
                None => found,
            },
        }
    }

    fn socket(&self) -> TraceStep {
        let query = &self.plan.incoming;
        let Some(port) = query.port else {
            return Stage::Socket.skipped("no --port is given");
        };
        let Some(sandbox) = sandbox(&self.target) else {
            return Stage::Socket.skipped("the container cannot be entered");
        };
        let (target, address) = (self.plan.target.describe(), query.own_address);
        let on_port = || {
            sandbox
                .listening
                .iter()
                .filter(|it| it.port() == port.number)
        };
        let accepts = |it: &&SocketAddr| {
            let ip = it.ip().to_canonical();
            ip == address || (ip.is_unspecified() && (ip.is_ipv6() || address.is_ipv4()))
        };
        let any = SocketAddr::new(
            match address.is_ipv4() {
                true => [0; 4].into(),
                false => [0; 16].into(),
            },
            port.number,
        );
        match (on_port().find(accepts), on_port().next()) {
            (Some(socket), _) => Stage::Socket.passed(format!("listening on {socket}")),
            // The container may translate the port.
            _ if self.connects() == Some(true) => Stage::Socket.skipped("none was found"),
            (None, Some(socket)) => Stage::Socket.failed(format!(
                "{target} listens only on {socket}: configure its program to listen on {any}"
            )),
            (None, None) => {
                // The resolvers of the engine and of Weft listen in every container, on ports that the kernel has chosen.
                let others = sandbox
                    .listening
                    .iter()
                    .filter(|it| it.port() < EPHEMERAL_PORTS);
                let others = match list(others) {
                    others if others.is_empty() => others,
                    others => format!(", only on {others}"),
                };
                Stage::Socket.failed(format!("no program in {target} listens on {port}{others}"))
            }
        }
    }

    fn probe(&self) -> TraceStep {
        let Some(sandbox) = sandbox(&self.source) else {
            return Stage::Probe.skipped("the source cannot be entered");
        };
        let query = &self.plan.outgoing;
        let tcp = query.port.filter(|it| it.protocol == PortProtocol::Tcp);
        let direct = match tcp {
            Some(port) => {
                let to = SocketAddr::new(query.peer_address, port.number);
                (format!("TCP connection to {to}"), &sandbox.connected)
            }
            None => (format!("ping to {}", query.peer_address), &sandbox.ping),
        };
        let balanced = (
            "TCP connection to the service".to_owned(),
            &sandbox.balanced,
        );
        let mut passed = Vec::new();
        for (what, result) in [direct, balanced] {
            match result {
                Some(Ok(time)) => passed.push(format!("{what} in {}", milliseconds(*time))),
                Some(Err(error)) => {
                    return (self.cause(Stage::Probe, |it| it.check == Check::Limits))
                        .unwrap_or_else(|| {
                            self.with_evidence(Stage::Probe.failed(format!("{what}: {error}")))
                        });
                }
                None => {}
            }
        }
        match sandbox.interface.as_ref().filter(|_| sandbox.loses_large) {
            Some(interface) => Stage::Probe.failed(format!(
                "small packets arrive, but not those of {} bytes, the MTU of {} in {}",
                interface.mtu,
                interface.name,
                self.plan.source.describe()
            )),
            None => Stage::Probe.passed(passed.join("; ")),
        }
    }

    /// Adds what the source has observed while it repeated a failed probe.
    fn with_evidence(&self, mut step: TraceStep) -> TraceStep {
        let mut findings = self.source.iter().flat_map(|facts| &facts.findings);
        if let Some(cause) = findings.find(|finding| finding.check == Check::Dataplane) {
            step.text += &format!("; {}", cause.text);
            step.command = cause.command.clone().or(step.command);
        }
        step
    }

    fn is_local(&self) -> bool {
        self.plan.source.node == self.plan.target.node
    }

    /// Returns whether a TCP connection to the destination has succeeded; `None` if none was tried.
    fn connects(&self) -> Option<bool> {
        Some(sandbox(&self.source)?.connected.as_ref()?.is_ok())
    }

    fn arrives(&self) -> Option<bool> {
        let ping = sandbox(&self.source)?.ping.as_ref().map(Result::is_ok);
        ping.max(self.connects())
    }

    /// Returns the ends whose nodes have answered.
    fn ends(&self) -> impl Iterator<Item = (&KnownContainer, &EndFacts)> {
        let ends = [
            (self.plan.source, &self.source),
            (self.plan.target, &self.target),
        ];
        (ends.into_iter()).filter_map(|(container, facts)| Some((container, facts.as_ref().ok()?)))
    }

    fn nodes(&self) -> String {
        let mut nodes: Vec<_> = self.ends().map(|(it, _)| it.node_name.as_str()).collect();
        nodes.dedup();
        nodes.join(" and ")
    }

    fn differing(&self, stage: Stage, of: fn(&KernelFacts) -> &Vec<String>) -> Option<TraceStep> {
        self.ends().find_map(|(container, facts)| {
            let first = of(facts.kernel.as_ref()?).first()?;
            let (node, network) = (&container.node_name, &self.plan.network.name);
            Some(stage.failed(format!(
                "on {node}, {first}: another program keeps changing it, or the kernel rejects the repair; `weft debug dataplane {network}` there shows which"
            )))
        })
    }

    /// Returns a fault of a host as a failed step.
    fn cause(&self, stage: Stage, is_cause: impl Fn(&Finding) -> bool) -> Option<TraceStep> {
        self.ends().find_map(|(container, facts)| {
            let found = facts.findings.iter().find(|it| is_cause(it))?;
            let text = format!("on {}, {}", container.node_name, found.text);
            Some(stage.failed(text).fixed_by(found.command.clone()))
        })
    }
}

fn sandbox(facts: &Result<EndFacts, String>) -> Option<&SandboxFacts> {
    facts.as_ref().ok()?.sandbox.as_ref()
}

fn unread_firewall(facts: &EndFacts) -> Option<&Finding> {
    let mut findings = facts.findings.iter();
    findings
        .find(|finding| finding.check == Check::Firewall && finding.severity == Severity::Warning)
}

fn interface(stage: Stage, of: &KnownContainer, query: &EndQuery, facts: &EndFacts) -> TraceStep {
    let (container, address) = (of.describe(), query.own_address);
    let Some(sandbox) = &facts.sandbox else {
        return stage.skipped(format!(
            "{container} has {address}, and no namespace to enter"
        ));
    };
    let Some(interface) = &sandbox.interface else {
        return stage.failed(format!("{container} has lost its interface: restart it"));
    };
    let name = &interface.name;
    if !interface.is_up {
        let command = sandbox.enter(&format!("ip link set {} up", quote(name)));
        return (stage.failed(format!("interface {name} of {container} is down")))
            .fixed_by(command);
    }
    match of.record.addresses().find(|it| it.0.addr() == address) {
        Some(prefix) if !interface.has_address => stage
            .failed(format!(
                "interface {name} of {container} does not have its address {address}"
            ))
            .fixed_by(sandbox.enter(&format!("ip address add {prefix} dev {}", quote(name)))),
        Some(_) | None => stage.passed(format!("{container} has {address} on {name}")),
    }
}

fn route(
    stage: Stage,
    of: &KnownContainer,
    query: &EndQuery,
    facts: &Result<EndFacts, String>,
) -> TraceStep {
    let found = sandbox(facts).and_then(|it| Some((it, &it.interface.as_ref()?.name)));
    let Some((sandbox, own)) = found else {
        return stage.skipped("the container cannot be entered");
    };
    let (container, to) = (of.describe(), query.peer_address);
    let text = match &sandbox.route {
        Some(used) if used == own || to == query.own_address => {
            return stage.passed(format!("{to} through {used}"));
        }
        Some(used) => format!("{container} routes {to} through {used} instead of {own}"),
        None => format!("{container} has no route to {to}"),
    };
    // Services and the gateway need the route of the subnet. That of the peer wins over a narrower route of another interface.
    let subnets = query.own.addresses().map(|prefix| prefix.0.trunc());
    let subnets = subnets.filter(|subnet| subnet.contains(&to));
    let destinations = subnets.map(|subnet| subnet.to_string());
    let commands = destinations.chain([to.to_string()]).map(|destination| {
        sandbox.enter(&format!(
            "ip route replace {destination} dev {}",
            quote(own)
        ))
    });
    let commands: Vec<String> = commands.collect();
    stage.failed(text).fixed_by(commands.join(" && "))
}

impl SandboxFacts {
    /// Returns the command that runs another one in this namespace.
    fn enter(&self, command: &str) -> String {
        format!("nsenter --net={} {command}", quote(&self.path))
    }
}

fn milliseconds(microseconds: u64) -> String {
    format!("{:.2} ms", microseconds as f64 / 1e3)
}
