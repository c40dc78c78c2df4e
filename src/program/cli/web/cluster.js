// The state of the cluster, from the routes of the control API and from its stream of changes.

/**
 * @typedef {{node: string, name: ?string, address: string, state: string, since_ms: number, version: ?string, leader: boolean,
 *     voter: boolean, labels: Object<string, string>, away?: {endpoints: number}, path?: string, relay?: string}} Member
 * @typedef {{id: number, name: string, driver: string, options: Object<string, string>, subnets: {prefix: string}[]}} Network
 * @typedef {{id: string, name: string, network: number, node: string, address: ?string, second_address?: string, mac: string}} Endpoint
 * @typedef {{name: string, network: string, addresses: string[], ports: string[], publish: string[], sticky: boolean,
 *     backends: {id: string, name: string, node: string, addresses: string[], healthy: boolean, draining: boolean}[]}} Service
 * @typedef {{node: string, rtt_us: ?number, loss_percent: number, mtu: number, path_mtu?: number, wireguard_port?: number}} Tunnel
 * @typedef {{severity: string, check: string, text: string, command?: string, nodes: string[]}} Finding
 * @typedef {{findings: Finding[], silent: {node: string, name: string, reason: string}[],
 *     nodes: {node: string, name: string, tunnels: Tunnel[]}[]}} Report
 * @typedef {{steps?: {step: string, result: string, text: string, command?: string}[], policy_step?: number, error?: string}} Trace
 * @typedef {{client: string, server: string, protocol: number, port: ?string, packets: number, last_ms: number,
 *     allow: ?{source: string, ports: ?string}}} Denial
 * @typedef {{networks: {network: string, mode: string, since_ms: number, overflows: number, denials: Denial[]}[],
 *     silent: {name: string, reason: string}[]}} Denials
 * @typedef {{id: string, nodes: number, last_us: number, last_node: string}} Spread
 * @typedef {{at: number, id: string, subject: string, what: string, spread?: Spread}} Change
 */

/** Number of changes that the page keeps. */
const CHANGES_MAX = 200;
/** Intervals in milliseconds: of the checks of all nodes, and before the stream is opened again. */
const CHECK_EVERY = 10000;
const RECONNECT_AFTER = 1000;
/** Milliseconds after a change at which the nodes are asked when they had it. A failure takes seconds to reach all. */
const SPREAD_AFTER = [300, 4000];
/** @type {Object<string, string>} */
const WORDS = {
    created: "created", updated: "changed", removed: "removed", owner_left: "removed with its node", owner_down: "hidden: its node is down",
    suspected: "suspected: no answer to probes", refuted: "answers again", down: "down", returned: "returned",
};

export class Cluster {
    /** @param {string} token @param {() => void} changed */
    constructor(token, changed) {
        this.token = token;
        this.changed = changed;
        this.name = "";
        this.hasAllocator = true;
        this.error = "";
        /** @type {Map<string, string>} The error of the last request for each subject that has failed. */
        this.failures = new Map();
        this.isLoaded = false;
        /** @type {Map<string, Member>} */
        this.members = new Map();
        /** @type {Map<number, Network>} */
        this.networks = new Map();
        /** @type {Map<string, Endpoint>} */
        this.endpoints = new Map();
        /** @type {Service[]} */
        this.services = [];
        /** @type {{network: number, percent: number}[]} */
        this.pools = [];
        /** @type {?Report} */
        this.report = null;
        this.checkedAt = 0;
        /** @type {Change[]} */
        this.changes = [];
        /** @type {?Trace} The last one that the user has started. */
        this.trace = null;
        /** @type {?Denials} */
        this.denials = null;
        this.loadDenials = this.throttled("denied flows", 1000, async () => {
            this.denials = await this.get("policy/denied");
        });
        this.loadMembers = this.throttled("nodes", 200, async () => {
            this.members = index(await this.get("members"), "node");
        });
        this.loadNetworks = this.throttled("networks", 500, async () => {
            const [networks, services, pools] = await Promise.all(["networks", "services", "ipam"].map((it) => this.get(it)));
            [this.networks, this.services, this.pools] = [index(networks, "id"), services, pools];
        });
        this.loadReport = this.throttled("checks", 2000, async () => {
            try {
                this.report = await this.get("cluster/status");
            } catch (error) {
                // An old report would show a cluster as healthy that cannot be checked.
                this.report = null;
                throw error;
            }
            this.checkedAt = Date.now();
        });
        this.loadSpreads = this.throttled("arrival times", 1000, async () => {
            const spreads = index(await this.get("cluster/arrivals"), "id");
            for (const change of this.changes) {
                // A node that restarts receives old changes again.
                if (!change.spread || Date.now() - change.at < CHECK_EVERY) change.spread = spreads.get(change.id) || change.spread;
            }
        });
    }

    /** Follows the cluster for as long as the page is open. */
    async run() {
        setInterval(() => document.hidden || this.check(), CHECK_EVERY);
        for (;;) {
            try {
                await this.follow();
                this.error = "The daemon has closed the connection.";
            } catch (error) {
                this.error = String(error);
            }
            this.changed();
            await sleep(RECONNECT_AFTER);
        }
    }

    check() {
        this.loadReport();
        this.loadSpreads();
        if (this.denials || this.failures.has("denied flows")) this.loadDenials();
        // A path changes without an event.
        const hasTunnels = [...this.members.values()].some((member) => member.path && member.path !== "direct");
        if (hasTunnels || this.failures.has("nodes")) this.loadMembers();
        // The backends of a service can change a moment after the event of their endpoint.
        if (this.services.length > 0 || this.failures.has("networks")) this.loadNetworks();
    }

    /** Returns why the page may show old data; empty if it is current. */
    warning() {
        if (this.error) return `Not connected, so the data may be old. ${this.error}`;
        return [...this.failures].map(([subject, error]) => `Cannot load the ${subject}. ${error}`).join(" ");
    }

    async follow() {
        const body = (await this.request("watch/cluster")).body;
        const reader = /** @type {ReadableStream} */ (body).pipeThrough(new TextDecoderStream()).getReader();
        try {
            let rest = "";
            for (let part = await reader.read(); !part.done; part = await reader.read()) {
                const lines = (rest + part.value).split("\n");
                rest = lines.pop() || "";
                for (const line of lines.filter((it) => it.startsWith("data:"))) {
                    const event = JSON.parse(line.slice("data:".length));
                    await (event.event === "synced" ? this.load() : this.apply(event));
                }
                this.changed();
            }
        } finally {
            reader.cancel().catch(() => null);
        }
    }

    async load() {
        const [status, endpoints] = await Promise.all([this.get("status"), this.get("endpoints"), this.loadMembers(), this.loadNetworks()]);
        [this.name, this.endpoints, this.error, this.isLoaded] = [status.name, index(endpoints, "id"), "", true];
        this.hasAllocator = status.counters.has_allocator !== 0;
        this.check();
    }

    /** @param {any} event An event of `/v1/watch/cluster`. */
    apply(event) {
        const kind = event.what || event.kind;
        let [name, what] = [event.name, WORDS[kind] || kind];
        if (event.event === "member") {
            const member = this.members.get(event.node);
            if (member && event.state) Object.assign(member, { state: event.state, since_ms: event.at_ms });
            name = event.name || this.nodeName(event.node);
            this.loadMembers();
            this.loadReport();
        } else {
            this.loadNetworks();
        }
        if (event.event === "endpoint") {
            const endpoint = event.endpoint;
            if (kind === "created" || kind === "updated") this.endpoints.set(endpoint.id, endpoint);
            else this.endpoints.delete(endpoint.id);
            name = `${endpoint.name} on ${this.nodeName(endpoint.node)}`;
        } else if (event.event === "readiness") {
            name = (this.endpoints.get(event.endpoint) || { name: event.endpoint }).name;
            what = event.healthy ? (event.draining ? "drained" : "ready") : "unhealthy";
        }
        const noun = event.event === "member" ? "node" : event.event.replace("readiness", "endpoint");
        this.changes.unshift({ at: Date.now(), id: event.id, subject: `${noun} ${name}`, what });
        this.changes.splice(CHANGES_MAX);
        SPREAD_AFTER.forEach((delay) => setTimeout(this.loadSpreads, delay));
    }

    /** @param {string} id */
    nodeName(id) {
        return (this.members.get(id) || { name: null }).name || id;
    }

    /**
     * Returns the path from the node of this page to another one.
     * @param {string} id
     */
    pathTo(id) {
        const member = this.members.get(id);
        return member && member.relay ? `via ${member.relay}` : (member && member.path) || "";
    }

    /** @param {number} id */
    networkName(id) {
        return (this.networks.get(id) || { name: "" }).name;
    }

    /** @param {URLSearchParams} query */
    async runTrace(query) {
        /** @type {Trace} */
        const trace = {};
        this.trace = trace;
        this.changed();
        try {
            Object.assign(trace, await this.get(`trace?${query}`));
        } catch (error) {
            trace.error = String(error);
        }
        this.changed();
    }

    /** @param {string} route @returns {Promise<any>} */
    async get(route) {
        return (await this.request(route)).json();
    }

    /** @param {string} route */
    async request(route) {
        const response = await fetch(`v1/${route}`, { headers: { authorization: `Bearer ${this.token}` } });
        if (!response.ok) throw new Error(await response.text());
        return response;
    }

    /**
     * Returns a function that runs `work` now, or once more after the current run and a pause. An error stays in `failures` until a run succeeds.
     * @param {string} subject @param {number} pause @param {() => Promise<void>} work
     */
    throttled(subject, pause, work) {
        let [isRunning, isDue] = [false, false];
        const run = async () => {
            isDue = isRunning;
            if (isRunning) return;
            isRunning = true;
            try {
                await work();
                this.failures.delete(subject);
            } catch (error) {
                this.failures.set(subject, String(error));
            }
            this.changed();
            setTimeout(() => {
                isRunning = false;
                if (isDue) run();
            }, pause);
        };
        return run;
    }
}

/** @param {any[]} items @param {string} key @returns {Map<any, any>} */
function index(items, key) {
    return new Map(items.map((it) => [it[key], it]));
}

/** @param {number} milliseconds */
function sleep(milliseconds) {
    return new Promise((resolve) => setTimeout(resolve, milliseconds));
}
