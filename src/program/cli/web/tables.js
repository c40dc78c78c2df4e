// The tables of a network, and the entries of one, page by page.

import { element, link, marked, table } from "./elements.js";

/**
 * @typedef {import("./cluster.js").Cluster} Cluster
 * @typedef {string|{base64: string}} Bytes
 * @typedef {{key: Bytes, value: Bytes, owner: string, written_ms: number}} Entry
 */

/** Number of entries on a page. */
const PAGE = 100;
/** Number of characters of a value that are shown. */
const SHOWN_MAX = 1000;

/** @type {{route: string, rows?: any[], error?: string}} The last answer. */
let loaded = { route: "" };

/**
 * Loads the list that a path of the page names.
 * @param {Cluster} cluster @param {string[]} path
 */
export async function loadTables(cluster, path) {
    const route = routeOf(path);
    try {
        loaded = { route, rows: await cluster.get(route) };
    } catch (error) {
        loaded = { route, error: String(error) };
    }
}

/** @param {Cluster} cluster @param {string[]} path The network, a table, and the key before the page in base64. */
export function tables(cluster, path) {
    const [network, name] = path;
    const title = name ? element("h1", `Table ${name} of `, link(network, "tables", network)) : element("h1", `Tables of ${network}`);
    if (loaded.route !== routeOf(path)) return [title, element("p.faint", "Loading…")];
    if (!loaded.rows) return [title, element("p", marked("bad", String(loaded.error)))];
    if (!name) return [title, table(["Table", "Entries"], loaded.rows, (row) => [link(row.name, "tables", network, row.name), String(row.entries)])];

    /** @type {Entry[]} */
    const entries = loaded.rows.slice(0, PAGE);
    const next = loaded.rows.length > PAGE ? link("Next page", "tables", network, name, toBase64(entries[PAGE - 1].key)) : "";
    const rows = table(["Key", "Value", "Owner", "Written"], entries, (entry) => [
        show(entry.key),
        show(entry.value),
        link(cluster.nodeName(entry.owner), "node", entry.owner),
        entry.written_ms > 0 ? new Date(entry.written_ms).toLocaleString() : "unknown",
    ]);
    return [title, rows, element("p", next)];
}

/** @param {string[]} path */
function routeOf(path) {
    const [network, name, after] = path.map(encodeURIComponent);
    const all = `networks/${network}/tables`;
    return name ? `${all}/${name}?limit=${PAGE + 1}&encoding=base64&after=${after || ""}` : all;
}

/** @param {Bytes} bytes */
function show(bytes) {
    const text = typeof bytes === "string" ? bytes : `base64:${bytes.base64}`;
    return element("span.bytes", text.length > SHOWN_MAX ? `${text.slice(0, SHOWN_MAX)}…` : text);
}

/** @param {Bytes} bytes */
function toBase64(bytes) {
    return typeof bytes === "string" ? btoa(String.fromCharCode(...new TextEncoder().encode(bytes))) : bytes.base64;
}
