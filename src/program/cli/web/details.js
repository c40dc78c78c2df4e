// One node, service or endpoint in detail, and the trace of a connection.

import { duration, element, findingCard, link, marked, table } from "./elements.js";

/** @typedef {import("./cluster.js").Cluster} Cluster */
/** @typedef {import("./cluster.js").Endpoint} Endpoint */

/** @param {Cluster} cluster @param {string[]} path */
export function node(cluster, [id]) {
    const member = cluster.members.get(id);
    if (!member) return missing("node");
    const name = cluster.nodeName(id);
    const report = cluster.report;
    const own = report && report.nodes.find((other) => other.node === id);
    const silent = report && report.silent.find((other) => other.node === id);
    const findings = report ? report.findings.filter((finding) => finding.nodes.includes(name)) : [];
    const state = silent ? marked("bad", `No answer: ${silent.reason}`) : own ? `${findings.length} findings` : "Checking…";
    const ports = cluster.services.flatMap((service) => service.publish.map((mapping) => ({ service, port: hostPort(mapping) })));
    return [
        element("h1", `Node ${name}`),
        properties([
            ["State", member.away && member.away.endpoints > 0 ? "daemon away" : member.state],
            ["Checks", state],
            ["Address", member.address],
            ["Path", cluster.pathTo(id) || "this node"],
            ["Role", member.leader ? "leader" : member.voter ? "voter" : "member"],
            ["Version", member.version || "unknown"],
            ["Id", id],
        ]),
        ...findings.map(findingCard),
        element("h2", "Tunnels"),
        table(["To", "Round trip", "Loss", "MTU", "Encrypted"], own ? own.tunnels : [], (tunnel) => [
            link(cluster.nodeName(tunnel.node), "node", tunnel.node),
            tunnel.rtt_us === null ? marked("bad", "blocked") : duration(tunnel.rtt_us),
            `${tunnel.loss_percent} %`,
            String(tunnel.path_mtu || tunnel.mtu),
            tunnel.wireguard_port ? "yes" : "no",
        ]),
        element("h2", "Published ports"),
        table(["Port", "Service", ""], ports, ({ service, port }) => [
            port,
            link(service.name, "service", service.network, service.name),
            link("trace", "trace", `${name}:${port}`),
        ]),
        element("h2", "Endpoints"),
        table(["Endpoint", "Network", "Addresses"], [...cluster.endpoints.values()].filter((one) => one.node === id), (one) => [
            link(one.name, "endpoint", one.id),
            cluster.networkName(one.network),
            addresses(one),
        ]),
    ];
}

/** @param {Cluster} cluster @param {string[]} path */
export function service(cluster, [network, name]) {
    const found = cluster.services.find((other) => other.network === network && other.name === name);
    if (!found) return missing("service");
    const published = found.publish.flatMap((mapping) => [`${mapping} `, link("trace", "trace", `:${hostPort(mapping)}`), " "]);
    return [
        element("h1", `Service ${name}`),
        properties([
            ["Network", network],
            ["Addresses", found.addresses.join(" ")],
            ["Ports", found.ports.join(" ") || "all"],
            ["Published", published.length > 0 ? element("span", ...published) : "no"],
            ["Sticky", found.sticky ? "yes" : "no"],
        ]),
        element("h2", "Backends"),
        table(["Endpoint", "Node", "Addresses", "State"], found.backends, (backend) => [
            link(backend.name, "endpoint", backend.id),
            backend.node,
            backend.addresses.join(" "),
            readiness(backend),
        ]),
    ];
}

/** @param {Cluster} cluster @param {string[]} path */
export function endpoint(cluster, [id]) {
    const found = cluster.endpoints.get(id);
    if (!found) return missing("endpoint");
    const roles = cluster.services.flatMap((service) => {
        return service.backends.filter((backend) => backend.id === id).map((backend) => ({ service, backend }));
    });
    const network = cluster.networkName(found.network);
    return [
        element("h1", `Endpoint ${found.name}`),
        properties([
            ["Network", network],
            ["Node", link(cluster.nodeName(found.node), "node", found.node)],
            ["Addresses", addresses(found)],
            ["MAC", found.mac],
            ["Id", id],
            ["Connections", link("trace from here", "trace", `${found.name}.${network}@${cluster.nodeName(found.node)}`)],
        ]),
        element("h2", "Backend of"),
        table(["Service", "State"], roles, ({ service, backend }) => [
            link(service.name, "service", service.network, service.name),
            readiness(backend),
        ]),
    ];
}

/** @param {Cluster} cluster */
export function trace(cluster) {
    const result = cluster.trace;
    if (!result) return [element("p.faint", "With a TCP port, the source opens a connection to the application, and closes it without data.")];
    if (result.error) return [element("p", marked("bad", result.error))];
    if (!result.steps) return [element("p.faint", "Tracing…")];
    const policy = result.steps.find((_step, at) => at === result.policy_step);
    return [table(["Step", "Result", ""], result.steps, (step) => [
        step === policy ? "policy" : step.step,
        step.result === "skipped" ? "not checked" : marked(step.result === "passed" ? "good" : "bad", step.result),
        element("div", step.text, step.command ? element("pre", step.command) : ""),
    ])];
}

/** @param {[string, Node|string][]} rows */
function properties(rows) {
    return element("table", ...rows.map(([name, value]) => element("tr", element("th", name), element("td", value))));
}

/** @param {string} noun */
function missing(noun) {
    return [element("p.faint", `This ${noun} does not exist, or its node is down.`)];
}

/** @param {Endpoint} endpoint */
function addresses(endpoint) {
    return [endpoint.address, endpoint.second_address].join(" ");
}

/** @param {{healthy: boolean, draining: boolean}} backend */
function readiness(backend) {
    if (!backend.healthy) return marked("bad", "unhealthy");
    return backend.draining ? marked("warn", "drained") : marked("good", "ready");
}

/**
 * Returns `53/udp` for `53:5353/udp`.
 * @param {string} mapping
 */
function hostPort(mapping) {
    return mapping.replace(/:\d+/, "");
}
