// Reads the token, and draws the view that the address names.

import { Cluster } from "./cluster.js";
import { events, faults, networks, nodes, problems } from "./views.js";

/** Minimum time between two drawings after changes, in milliseconds. */
const DRAW_EVERY = 100;
/** @type {Map<string, (cluster: Cluster, search: string) => HTMLElement[]>} */
const VIEWS = new Map(Object.entries({ problems, nodes, networks, events }));

const byId = (/** @type {string} */ id) => /** @type {HTMLInputElement} */ (document.getElementById(id));
const cluster = new Cluster("", changed);
let isDrawDue = false;

function changed() {
    if (isDrawDue) return;
    isDrawDue = true;
    setTimeout(() => {
        isDrawDue = false;
        draw();
    }, DRAW_EVERY);
}

function draw() {
    const name = location.hash.slice("#/".length);
    document.querySelectorAll("nav a").forEach((link) => {
        if (link.getAttribute("href") === location.hash) link.setAttribute("aria-current", "page");
        else link.removeAttribute("aria-current");
    });
    const count = faults(cluster).length;
    byId("count").textContent = count > 0 ? `(${count})` : "";
    const checked = cluster.report ? `, checked at ${new Date(cluster.checkedAt).toLocaleTimeString()}` : "";
    byId("source").textContent = cluster.isLoaded ? `as seen by ${cluster.name}${checked}` : "";
    byId("error").textContent = `✗ ${cluster.warning()}`;
    byId("error").hidden = cluster.warning() === "";
    byId("finder").hidden = name !== "networks";
    const shown = document.createElement("div");
    if (cluster.isLoaded) shown.append(...(VIEWS.get(name) || problems)(cluster, byId("search").value));
    // An unchanged view keeps the text that the user has selected.
    if (!shown.isEqualNode(byId("view").firstChild)) byId("view").replaceChildren(shown);
}

function navigate() {
    if (!location.hash.startsWith("#/")) {
        if (location.hash) sessionStorage.setItem("token", location.hash.slice(1));
        history.replaceState(null, "", "#/problems");
    }
    cluster.token = sessionStorage.getItem("token") || "";
    draw();
}

addEventListener("hashchange", navigate);
addEventListener("keydown", (event) => {
    if (event.key !== "/" || event.target === byId("search")) return;
    event.preventDefault();
    location.hash = "#/networks";
    draw();
    byId("search").focus();
});
byId("search").addEventListener("input", draw);
navigate();
cluster.run();
