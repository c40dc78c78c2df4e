// The views with lists. Each returns its elements.

import { byName, duration, element, findingCard, link, marked, table } from "./elements.js";
import { matrix } from "./matrix.js";

/** @typedef {import("./cluster.js").Cluster} Cluster */

/**
 * Returns the faults, with one for the members that have not answered for each reason.
 * @param {Cluster} cluster
 */
export function faults(cluster) {
    if (!cluster.report) return [];
    const { silent, findings } = cluster.report;
    const absent = [...new Set(silent.map((it) => it.reason))].map((reason) => ({
        severity: "problem",
        check: "no answer",
        text: `The node cannot be checked: ${reason}. Run this there:`,
        command: "weft doctor",
        nodes: silent.filter((it) => it.reason === reason).map((it) => it.name),
    }));
    return [...absent, ...findings];
}

/** @param {Cluster} cluster */
export function problems(cluster) {
    const [found, members] = [faults(cluster), present(cluster)];
    const leader = members.find((it) => it.leader);
    const tiles = [
        [`${members.filter((it) => it.state === "alive").length} of ${members.length}`, "nodes alive"],
        cluster.hasAllocator ? [leader ? leader.name : "none", "leader"] : [link("_cluster", "tables", "_cluster"), "tables; no allocator"],
        counted(cluster.networks.size, "network"),
        counted(cluster.services.length, "service"),
        counted(cluster.endpoints.size, "endpoint"),
    ];
    const count = found.filter((finding) => finding.severity === "problem").length;
    const warnings = found.length > count ? `; warnings: ${found.length - count}` : "";
    const verdict = count > 0 ? marked("bad", `Faults: ${count}${warnings}`) : marked("good", `No faults found${warnings}`);
    return [
        element("h1", cluster.report ? verdict : "Checking all nodes…"),
        element("div.tiles", ...tiles.map(([value, name]) => element("div.tile", element("b", String(value)), String(name)))),
        ...found.map(findingCard),
    ];
}

/** @param {Cluster} cluster */
export function nodes(cluster) {
    const counts = new Map();
    cluster.endpoints.forEach((it) => counts.set(it.node, (counts.get(it.node) || 0) + 1));
    const members = present(cluster);
    members.sort((one, other) => Number(one.state === "alive") - Number(other.state === "alive") || byName(one.name || "", other.name || ""));
    const listed = table(["Node", "State", "Since", "Address", "Path", "Role", "Version", "Endpoints", "Labels"], members, (it) => [
        link(it.name || it.node, "node", it.node),
        marked(it.state === "alive" ? "good" : it.state === "suspect" ? "warn" : "bad", it.away && it.away.endpoints > 0 ? "daemon away" : it.state),
        new Date(it.since_ms).toLocaleString(),
        it.address,
        cluster.pathTo(it.node),
        it.leader ? "leader" : it.voter ? "voter" : "",
        it.version || "",
        String(counts.get(it.node) || 0),
        Object.entries(it.labels).map((label) => label.join("=")).join(" "),
    ]);
    return [element("h2", "Tunnels"), ...matrix(cluster), element("h2", `Nodes (${members.length})`), listed];
}

/** @param {Cluster} cluster @param {string} search */
export function networks(cluster, search) {
    const words = search.toLowerCase().split(/\s+/);
    /** @param {string} title @param {string[]} columns @param {{path?: string[], cells: string[]}[]} rows */
    const section = (title, columns, rows) => {
        const found = rows.filter((row) => {
            const text = row.cells.join(" ").toLowerCase();
            return words.every((word) => text.includes(word));
        });
        const count = found.length < rows.length ? `${found.length} of ${rows.length}` : rows.length;
        return [element("h2", `${title} (${count})`), table(columns, found, ({ path, cells }) => {
            return [path ? link(cells[0], ...path) : cells[0], ...cells.slice(1)];
        })];
    };
    const ofNetworks = [...cluster.networks.values()].map((it) => ({ path: ["tables", it.name], cells: [
        it.name,
        it.driver,
        it.subnets.map((subnet) => subnet.prefix).join(" "),
        it.options.encrypted === "true" ? "yes" : "no",
        cluster.pools.filter((pool) => pool.network === it.id).map((pool) => `${pool.percent} %`).join(" "),
    ] }));
    const ofServices = cluster.services.map((it) => {
        const ready = it.backends.filter((backend) => backend.healthy && !backend.draining).length;
        const backends = `${ready > 0 ? "✓" : "✗"} ${ready} of ${it.backends.length}`;
        return { path: ["service", it.network, it.name], cells: [it.name, it.network, it.addresses.join(" "), it.publish.join(" "), backends] };
    });
    const ofEndpoints = [...cluster.endpoints.values()].map((it) => ({ path: ["endpoint", it.id], cells: [
        it.name,
        cluster.networkName(it.network),
        [it.address, it.second_address].join(" "),
        it.mac,
        cluster.nodeName(it.node),
    ] }));
    return [
        ...section("Networks", ["Network", "Driver", "Subnets", "Encrypted", "Addresses in use"], ofNetworks),
        ...section("Services", ["Service", "Network", "Addresses", "Published", "Ready backends"], ofServices),
        ...section("Endpoints", ["Endpoint", "Network", "Addresses", "MAC", "Node"], ofEndpoints),
    ];
}

/** @param {Cluster} cluster */
export function denied(cluster) {
    if (!cluster.denials) return [element("p.faint", "Asking all nodes…")];
    const { networks, silent } = cluster.denials;
    if (networks.length === 0) return [element("p.faint", "No network has a policy.")];
    const missing = silent.map((member) => element("p", marked("warn", `The flows of ${member.name} are missing: ${member.reason}`)));
    return missing.concat(...networks.map((network) => {
        const since = network.since_ms > 0 ? `Recorded since ${new Date(network.since_ms).toLocaleString()}.` : "";
        return [
            element("h2", `${network.network}: ${network.mode} (${network.denials.length})`),
            element("p.faint", since, network.overflows > 0 ? " Some flows are missing, because there were too many." : ""),
            table(["From", "To", "Port", "Packets", "Last", "Add to weft.allow"], network.denials, (flow) => [
                flow.client,
                flow.server,
                flow.port || `protocol ${flow.protocol}`,
                String(flow.packets),
                new Date(flow.last_ms).toLocaleString(),
                flow.allow ? [flow.allow.source, flow.allow.ports].filter(Boolean).join(":") : "no label permits it",
            ]),
        ];
    }));
}

/** @param {Cluster} cluster */
export function events(cluster) {
    if (cluster.changes.length === 0) return [element("p.faint", "No change since this page was opened. Start a container, or stop a node.")];
    return [table(["Time", "Subject", "Change", "Reached"], cluster.changes, (it) => {
        const spread = it.spread;
        const reached = spread && spread.nodes > 1 ? `${spread.nodes} nodes in ${duration(spread.last_us)}, last ${spread.last_node}` : "";
        const tone = /^(down|hidden|unhealthy)/.test(it.what) ? "bad" : it.what.startsWith("suspected") ? "warn" : null;
        return [new Date(it.at).toLocaleTimeString(), it.subject, tone ? marked(tone, it.what) : it.what, reached];
    })];
}

/** @param {Cluster} cluster */
function present(cluster) {
    return [...cluster.members.values()].filter((it) => it.state !== "left");
}

/** @param {number} count @param {string} noun */
function counted(count, noun) {
    return [count, count === 1 ? noun : `${noun}s`];
}
