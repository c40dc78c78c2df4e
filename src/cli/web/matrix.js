// The tunnels between pairs of nodes.

import { byName, duration, element, marked, table } from "./elements.js";

/** @typedef {import("./cluster.js").Tunnel} Tunnel */

/** Number of nodes up to which each has a row. More are grouped, and the faulty pairs are listed. */
const ROWS_MAX = 12;

/** @param {import("./cluster.js").Cluster} cluster */
export function matrix(cluster) {
    const reports = (cluster.report ? cluster.report.nodes : []).filter((it) => it.tunnels.length > 0);
    if (reports.length === 0) return [element("p.faint", "No measurements: tunnels exist between nodes with containers in one network.")];
    reports.sort((one, other) => byName(one.name, other.name));
    const size = Math.ceil(reports.length / ROWS_MAX);
    const groupOf = new Map(reports.map((it, at) => [it.node, Math.floor(at / size)]));
    const groups = Array.from({ length: Math.ceil(reports.length / size) }, (_, at) => reports.slice(at * size, (at + 1) * size));
    const titles = groups.map((it) => (it.length > 1 ? `${it[0].name}–${it[it.length - 1].name}` : it[0].name));
    const rows = groups.map((group, row) => {
        const tunnels = group.flatMap((it) => it.tunnels);
        const cells = groups.map((_, column) => summary(tunnels.filter((it) => groupOf.get(it.node) === column)));
        return element("tr", element("th", titles[row]), ...cells.map((it) => element("td", it)));
    });
    const head = element("tr", element("th", "from ↓ to →"), ...titles.map((it) => element("th", it)));
    const shown = [element("table.matrix", head, ...rows), element("p.faint", "Round-trip time. E: encrypted. A dot: not measured.")];
    const faulty = reports.flatMap((from) => from.tunnels.filter(fault).map((tunnel) => ({ from, tunnel })));
    if (size > 1 && faulty.length > 0) {
        shown.push(table(["From", "To", "Fault"], faulty, (it) => [it.from.name, cluster.nodeName(it.tunnel.node), summary([it.tunnel])]));
    }
    return shown;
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
