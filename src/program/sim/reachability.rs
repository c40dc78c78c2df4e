//! Faults and queries of a simulation with NAT. The faults panic before [`Simulation::enable_nat`].

use rand::RngExt;
use weft_core::paths::PathPlan;

use super::{observer::Observer, tunnels::HostKernel, world::Simulation};

impl<O: Observer> Simulation<O> {
    /// Removes all mappings of a router.
    pub fn flush_router(&mut self, router: usize) {
        self.underlay().routers.flush(router);
    }

    /// Gives a router a new outer address.
    pub fn change_router_address(&mut self, router: usize) {
        self.underlay().routers.change_address(router);
    }

    /// Stops a machine including its kernel, until the next start. It then has new WireGuard keys.
    pub fn power_off(&mut self, at: usize) {
        self.crash(at);
        let known_addresses = self.underlay().kernels[at].plan().known_addresses.clone();
        self.reset_kernel(at);
        let kernel = &mut self.underlay().kernels[at];
        kernel.is_on = false;
        kernel.apply(PathPlan {
            known_addresses,
            ..PathPlan::default()
        });
    }

    /// Removes the tunnels of a machine, and replaces its keys, if the simulation has NAT.
    pub(super) fn reset_kernel(&mut self, at: usize) {
        let address = self.addr(at).ip();
        if let Some(nat) = &mut self.nat {
            nat.underlay.kernels[at] = HostKernel::new(address, self.rng.random());
        }
    }

    /// Replaces the WireGuard keys of a running node. The old ones stop working at once.
    pub fn change_wireguard_keys(&mut self, at: usize) {
        if self.machines[at].node.is_some() {
            let key = self.rng.random();
            let kernel = &mut self.underlay().kernels[at];
            kernel.keys.interface = key;
            let keys = kernel.keys;
            self.with(at, |node, now| node.set_wireguard_keys(now, keys));
        }
    }

    /// Starts all machines, each with the list of all others. A machine behind NAT cannot learn of the later ones from their datagrams.
    pub fn start_together(&mut self) {
        let machines = 0..self.machines.len();
        machines.clone().for_each(|at| self.start(at));
        for at in machines {
            let members = self.known_members(at);
            self.with(at, |node, now| node.apply_members(now, members));
        }
    }

    /// Starts a machine that joins because the member `through` has called it, as with `weft node add`.
    pub fn add_node(&mut self, at: usize, through: usize) {
        self.join(at, through);
        self.introduce(at, through);
    }

    /// Gives the id and the address of a machine to the member `through`.
    pub fn introduce(&mut self, at: usize, through: usize) {
        let id = self.machines[at].id;
        let address = self.addr(at);
        self.with(through, |node, now| {
            node.add_member_address(now, id, address);
        });
    }

    /// Returns whether [`Self::enable_nat`] was called.
    pub fn has_nat(&self) -> bool {
        self.nat.is_some()
    }

    /// Returns whether a machine can open a connection to the advertised address of another one.
    pub fn can_call(&self, from: usize, to: usize) -> bool {
        let Some(nat) = &self.nat else {
            return self.links.is_open(from, to) && self.links.is_open(to, from);
        };
        let reached = nat.underlay.connect(&self.links, from, self.addr(to).ip());
        reached.is_some_and(|(reached, _)| reached == to)
    }

    /// Returns the machines that relay, and that both machines can call.
    pub fn common_relays(&self, one: usize, other: usize) -> Vec<usize> {
        let relays = |at| (self.nat.as_ref()).is_some_and(|nat| nat.underlay.topology.relays(at));
        let others = (0..self.machines.len()).filter(|at| *at != one && *at != other);
        others
            .filter(|at| relays(*at) && self.can_call(one, *at) && self.can_call(other, *at))
            .collect()
    }

    /// Returns whether each of two machines would get a reply from the other on the path that it uses. No packet is sent.
    pub fn is_connected(&self, one: usize, other: usize) -> bool {
        self.gets_reply(one, other) && self.gets_reply(other, one)
    }

    fn gets_reply(&self, from: usize, to: usize) -> bool {
        let peer = self.machines[to].id;
        let nat = self.nat.as_ref().filter(|nat| {
            let tunnel = nat.underlay.kernels[from].plan().tunnels.get(&peer);
            tunnel.is_some_and(|tunnel| tunnel.is_used)
        });
        let Some(nat) = nat else {
            return self.can_call(from, to) && self.can_call(to, from);
        };
        let mut underlay = nat.underlay.clone();
        underlay.round_trip(self.now(), &self.links, self.machines[from].id, peer)
    }
}
