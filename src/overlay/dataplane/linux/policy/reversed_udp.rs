//! The conditions under which the receiver of a UDP flow's first tracked datagram counts as its client.
//!
//! The server can send that datagram if the flow is older than the policy, or if its conntrack entry has expired. Sockets do not show
//! the roles, because they can be unconnected or on another host. A flow without a permission is therefore checked again with its ends
//! exchanged, but only after both have sent: a server reaches no port from which its client has not addressed it.
//!
//! With `enforce`, a refused first datagram leaves no entry, so the client's next one starts the flow in the right direction.

use super::rules::{GrantConditions, PolicyLayout};
use crate::linux::nft::{Operand, Protocol, Rule, operand};

/// The value `established` of `ct state`: both ends have sent. An ICMP error does not count.
const ESTABLISHED: u32 = 2;
/// The bit of the ports from 32768, which include the ephemeral ports of Linux and of RFC 6335.
const EPHEMERAL: u16 = 0x8000;
/// The label of a flow that began without a permission, and whose ports allow that its server has sent first. TCP uses the first bit.
const MAYBE_REVERSED: [u8; 16] = 2_u128.to_le_bytes();

/// Returns the rules that set [`MAYBE_REVERSED`], for packets without a permission. With `enforce`, no such flow begins.
pub(super) fn label_rules(layout: &PolicyLayout) -> Vec<Rule> {
    if layout.is_enforced {
        return Vec::new();
    }
    let label = |rule: Rule| {
        rule.if_new_connection()
            .add_connection_labels(MAYBE_REVERSED)
    };
    vec![
        label(if_from_fixed_port(udp())),
        label(if_to_ephemeral_port(udp())),
    ]
}

/// Returns the flows that are checked again with their ends exchanged.
pub(super) fn grant_conditions(layout: &PolicyLayout) -> GrantConditions {
    let mut one_port = vec![answered()];
    if !layout.is_enforced {
        // The audit must not propose the port of a client that has only received so far.
        one_port.push(if_to_ephemeral_port(udp()));
    }
    // These need more evidence. Otherwise a client that accepts all ports, as a host does, would keep a flow after losing its permission.
    let label = operand::connection_labels().masked(MAYBE_REVERSED);
    let all_ports = vec![
        if_began_like_reply(answered()),
        answered().if_not_equal(label, [0; 16]),
    ];
    GrantConditions {
        one_port,
        all_ports,
    }
}

/// Matches the flows that are recorded with their ends exchanged. The log leaves out those that have a permission in that direction,
/// so a refused first datagram is recorded as it was sent.
pub(super) fn record_condition(layout: &PolicyLayout) -> Rule {
    let flows = if layout.is_enforced {
        answered()
    } else {
        udp()
    };
    if_began_like_reply(flows)
}

fn udp() -> Rule {
    Rule::new().if_equal(operand::protocol(), Protocol::UDP)
}

fn answered() -> Rule {
    udp().if_equal(operand::connection_state(), ESTABLISHED)
}

fn if_began_like_reply(rule: Rule) -> Rule {
    if_to_ephemeral_port(if_from_fixed_port(rule))
}

fn if_from_fixed_port(rule: Rule) -> Rule {
    rule.if_equal(ephemeral_bit(false), 0)
}

fn if_to_ephemeral_port(rule: Rule) -> Rule {
    rule.if_not_equal(ephemeral_bit(true), 0)
}

fn ephemeral_bit(is_reply: bool) -> Operand<u16> {
    operand::connection_source_port(is_reply).masked(EPHEMERAL)
}
