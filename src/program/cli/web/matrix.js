// The tunnels between pairs of nodes.

import { byName, duration, element, marked, names, table } from "./elements.js";

/** @typedef {import("./cluster.js").Tunnel} Tunnel */

/** Number of nodes up to which each has a row. More form groups, which have wider titles. */
const ROWS_MAX = 12;
const GROUPS_MAX = 8;

/** @param {import("./cluster.js").Cluster} cluster */
export function matrix(cluster) {
    const reports = (cluster.report ? cluster.report.nodes : []).filter((it) => it.tunnels.length > 0);
    if (reports.length === 0) return [element("p.faint", "No measurements: tunnels exist between nodes with containers in one network.")];
    const silent = (cluster.report ? cluster.report.silent : []).map((member) => ({ ...member, tunnels: [] }));
    const absent = new Set(silent.map((member) => member.node));
    reports.push(...silent);
    reports.sort((one, other) => byName(one.name, other.name));
    const size = reports.length > ROWS_MAX ? Math.ceil(reports.length / GROUPS_MAX) : 1;
    const groupOf = new Map(reports.map((it, at) => [it.node, Math.floor(at / size)]));
    const groups = Array.from({ length: Math.ceil(reports.length / size) }, (_, at) => reports.slice(at * size, (at + 1) * size));
    const titles = groups.map((it) => (it.length > 1 ? `${it[0].name}–${it[it.length - 1].name}` : it[0].name));
    const rows = groups.map((group, row) => {
        const tunnels = group.flatMap((it) => it.tunnels);
        const cells = groups.map((other, column) => {
            const count = new Set([...group, ...other].map((member) => member.node).filter((node) => absent.has(node))).size;
            const measured = tunnels.filter((it) => groupOf.get(it.node) === column);
            if (count === 0 || measured.some(fault)) return summary(measured);
            return marked("bad", size > 1 ? `${count} silent` : "no answer");
        });
        return element("tr", element("th", titles[row]), ...cells.map((it) => element("td", it)));
    });
    const head = element("tr", element("th", "from ↓ to →"), ...titles.map((it) => element("th", it)));
    const value = size > 1 ? "Median round-trip time between groups of nodes, or their faulty pairs" : "Round-trip time";
    const shown = [element("table.matrix", head, ...rows), element("p.faint", `${value}. E: encrypted. A dot: not measured.`)];
    const faulty = reports.flatMap((from) => from.tunnels.filter(fault).map((it) => ({ ends: [from.name, cluster.nodeName(it.node)], fault: fault(it) })));
    return size > 1 && faulty.length > 0 ? [byNode(faulty), ...shown] : shown;
}

/**
 * Lists each faulty tunnel under the end that has more of them.
 * @param {{ends: string[], fault: string}[]} faulty
 */
function byNode(faulty) {
    const counts = new Map();
    faulty.flatMap((it) => it.ends).forEach((name) => counts.set(name, (counts.get(name) || 0) + 1));
    /** @type {Map<string, {node: string, fault: string, others: Set<string>}>} */
    const rows = new Map();
    for (const { ends, fault } of faulty) {
        const [node, other] = ends.sort((one, two) => counts.get(two) - counts.get(one) || byName(one, two));
        const row = rows.get(`${node} ${fault}`) || { node, fault, others: new Set() };
        row.others.add(other);
        rows.set(`${node} ${fault}`, row);
    }
    return table(["Node", "Fault", "Tunnels to or from"], [...rows.values()], (it) => [it.node, marked("bad", it.fault), names([...it.others])]);
}

/** @param {Tunnel} tunnel */
function fault(tunnel) {
    if (tunnel.loss_percent > 0) return tunnel.loss_percent === 100 ? "blocked" : `${tunnel.loss_percent} % loss`;
    return tunnel.path_mtu ? `MTU ${tunnel.path_mtu}` : "";
}

/** @param {Tunnel[]} tunnels */
function summary(tunnels) {
    const faults = tunnels.map(fault).filter(Boolean);
    if (faults.length > 0) return marked("bad", faults.length > 1 ? `${faults.length} pairs` : faults[0]);
    if (tunnels.length === 0) return element("span.faint", "·");
    const times = tunnels.map((it) => it.rtt_us || 0).sort((one, other) => one - other);
    const cell = element("span.good", duration(times[times.length >> 1]) + (tunnels.every((it) => it.wireguard_port) ? " E" : ""));
    cell.title = `No loss, MTU ${tunnels[0].mtu}`;
    return cell;
}
