// Reads the token, and draws the view that the address names.

import { Cluster } from "./cluster.js";
import { endpoint, node, service, trace } from "./details.js";
import { loadTables, tables } from "./tables.js";
import { denied, events, faults, networks, nodes, problems } from "./views.js";

/** Minimum time between two drawings after changes, in milliseconds. */
const DRAW_EVERY = 100;
/** Interval at which a shown table is loaded again, in milliseconds. */
const TABLES_EVERY = 2000;
/** @type {Map<string, (cluster: Cluster, path: string[]) => HTMLElement[]>} */
const VIEWS = new Map(Object.entries({ problems, nodes, denied, events, node, service, endpoint, trace, tables }));
VIEWS.set("networks", (cluster) => networks(cluster, byId("search").value));
/** The fields of the form for a trace. */
const TRACE_FIELDS = ["source", "destination", "port"];

const byId = (/** @type {string} */ id) => /** @type {HTMLInputElement} */ (document.getElementById(id));
const cluster = new Cluster("", changed);
let isDrawDue = false;
const refreshTables = cluster.throttled("tables", DRAW_EVERY, async () => {
    const [name, ...path] = currentPath();
    if (name === "tables") await loadTables(cluster, path);
});

function changed() {
    if (isDrawDue) return;
    isDrawDue = true;
    setTimeout(() => {
        isDrawDue = false;
        draw();
    }, DRAW_EVERY);
}

/** Returns the name of the view in the address, and its arguments. */
function currentPath() {
    try {
        return location.hash.slice("#/".length).split("/").map(decodeURIComponent);
    } catch (error) {
        return ["problems"];
    }
}

function draw() {
    const [name, ...path] = currentPath();
    document.querySelectorAll("nav a").forEach((link) => {
        if (link.getAttribute("href") === `#/${name}`) link.setAttribute("aria-current", "page");
        else link.removeAttribute("aria-current");
    });
    const count = faults(cluster).length;
    byId("count").textContent = count > 0 ? `(${count})` : "";
    const checked = cluster.report ? `, checked at ${new Date(cluster.checkedAt).toLocaleTimeString()}` : "";
    byId("origin").textContent = cluster.isLoaded ? `as seen by ${cluster.name}${checked}` : "";
    byId("error").textContent = `✗ ${cluster.warning()}`;
    byId("error").hidden = cluster.warning() === "";
    byId("finder").hidden = name !== "networks";
    byId("tracer").hidden = name !== "trace";
    const shown = document.createElement("div");
    if (cluster.isLoaded) shown.append(...(VIEWS.get(name) || problems)(cluster, path));
    // An unchanged view keeps the text that the user has selected.
    if (!shown.isEqualNode(byId("view").firstChild)) byId("view").replaceChildren(shown);
}

function navigate() {
    if (!location.hash.startsWith("#/")) {
        if (location.hash) sessionStorage.setItem("token", location.hash.slice(1));
        history.replaceState(null, "", "#/problems");
    }
    cluster.token = sessionStorage.getItem("token") || "";
    const [name, source] = currentPath();
    if (name === "tables") refreshTables();
    if (name === "denied") cluster.loadDenials();
    if (name === "trace" && source) TRACE_FIELDS.forEach((field) => (byId(field).value = field === "source" ? source : ""));
    draw();
}

addEventListener("hashchange", navigate);
addEventListener("keydown", (event) => {
    if (event.key !== "/" || event.target instanceof HTMLInputElement) return;
    event.preventDefault();
    location.hash = "#/networks";
    draw();
    byId("search").focus();
});
byId("search").addEventListener("input", draw);
byId("tracer").addEventListener("submit", (event) => {
    event.preventDefault();
    const values = TRACE_FIELDS.map((field) => [field, byId(field).value.trim()]);
    cluster.runTrace(new URLSearchParams(values.filter(([, value]) => value !== "")));
});
setInterval(() => {
    if (!document.hidden && currentPath()[0] === "tables") refreshTables();
}, TABLES_EVERY);
navigate();
cluster.run();
