// The four views. Each returns its elements.

import { byName, duration, element, marked, names, table } from "./elements.js";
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
        text: `The node cannot be checked: ${reason}. Start its daemon, or run this there:`,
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
        [leader ? leader.name : "none", "leader"],
        counted(cluster.networks.size, "network"),
        counted(cluster.services.length, "service"),
        counted(cluster.endpoints.size, "endpoint"),
    ];
    const cards = found.map((it) => {
        const title = marked(it.severity === "problem" ? "bad" : "warn", `${it.check} — ${names(it.nodes)}`);
        return element(`article.${it.severity}`, element("h2", title), element("p", it.text), it.command ? element("pre", it.command) : "");
    });
    const verdict = found.length > 0 ? marked("bad", `Faults: ${found.length}`) : marked("good", "No faults found");
    return [
        element("h1", cluster.report ? verdict : "Checking all nodes…"),
        element("div.tiles", ...tiles.map(([value, name]) => element("div.tile", element("b", String(value)), String(name)))),
        ...cards,
    ];
}

/** @param {Cluster} cluster */
export function nodes(cluster) {
    const counts = new Map();
    cluster.endpoints.forEach((it) => counts.set(it.node, (counts.get(it.node) || 0) + 1));
    const members = present(cluster);
    members.sort((one, other) => Number(one.state === "alive") - Number(other.state === "alive") || byName(one.name || "", other.name || ""));
    const listed = table(["Node", "State", "Since", "Address", "Role", "Version", "Endpoints", "Labels"], members, (it) => [
        it.name || it.node,
        marked(it.state === "alive" ? "good" : it.state === "suspect" ? "warn" : "bad", it.away ? "daemon away" : it.state),
        new Date(it.since_ms).toLocaleString(),
        it.address,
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
    /** @param {string} title @param {string[]} columns @param {string[][]} rows */
    const section = (title, columns, rows) => {
        const found = rows.filter((row) => {
            const text = row.join(" ").toLowerCase();
            return words.every((word) => text.includes(word));
        });
        const count = found.length < rows.length ? `${found.length} of ${rows.length}` : rows.length;
        return [element("h2", `${title} (${count})`), table(columns, found, (row) => row)];
    };
    const ofNetworks = [...cluster.networks.values()].map((it) => [
        it.name,
        it.driver,
        it.subnets.map((subnet) => subnet.prefix).join(" "),
        it.options.encrypted === "true" ? "yes" : "no",
        cluster.pools.filter((pool) => pool.network === it.id).map((pool) => `${pool.percent} %`).join(" "),
    ]);
    const ofServices = cluster.services.map((it) => {
        const ready = it.backends.filter((backend) => backend.healthy && !backend.draining).length;
        return [it.name, it.network, it.addresses.join(" "), it.publish.join(" "), `${ready > 0 ? "✓" : "✗"} ${ready} of ${it.backends.length}`];
    });
    const ofEndpoints = [...cluster.endpoints.values()].map((it) => [
        it.name,
        (cluster.networks.get(it.network) || { name: "" }).name,
        [it.address, it.second_address].join(" "),
        it.mac,
        cluster.nodeName(it.node),
    ]);
    return [
        ...section("Networks", ["Network", "Driver", "Subnets", "Encrypted", "Addresses in use"], ofNetworks),
        ...section("Services", ["Service", "Network", "Addresses", "Published", "Ready backends"], ofServices),
        ...section("Endpoints", ["Endpoint", "Network", "Addresses", "MAC", "Node"], ofEndpoints),
    ];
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
