// Builds elements. Strings always become text, never markup.

/** Number of rows that a table shows. */
const ROWS_MAX = 250;

/** @param {string} tag A name with an optional class: `p.faint`. @param {...(Node|string)} children */
export function element(tag, ...children) {
    const [name, style] = tag.split(".");
    const made = document.createElement(name);
    if (style) made.className = style;
    made.append(...children);
    return made;
}

/** @template T @param {string[]} columns @param {T[]} items @param {(item: T) => (Node|string)[]} cells */
export function table(columns, items, cells) {
    if (items.length === 0) return element("p.faint", "None.");
    const rows = items.slice(0, ROWS_MAX).map((item) => element("tr", ...cells(item).map((it) => element("td", it))));
    const more = items.length > ROWS_MAX ? `${items.length - ROWS_MAX} more are not shown.` : "";
    const head = element("tr", ...columns.map((it) => element("th", it)));
    return element("div", element("table", head, ...rows), element("p.faint", more));
}

/**
 * A text with a sign, so that its meaning needs no colour.
 * @param {"good"|"warn"|"bad"} tone @param {string} text
 */
export function marked(tone, text) {
    return element(`span.${tone}`, `${{ good: "✓", warn: "!", bad: "✗" }[tone]} ${text}`);
}

/**
 * A link to a view of the page.
 * @param {string} text @param {...string} path
 */
export function link(text, ...path) {
    const made = element("a", text);
    made.setAttribute("href", `#/${path.map(encodeURIComponent).join("/")}`);
    return made;
}

/** @param {import("./cluster.js").Finding} finding */
export function findingCard(finding) {
    const title = marked(finding.severity === "problem" ? "bad" : "warn", `${finding.check} — ${names(finding.nodes)}`);
    const command = finding.command ? element("pre", finding.command) : "";
    return element(`article.${finding.severity}`, element("h2", title), element("p", finding.text), command);
}

/** @param {number} microseconds */
export function duration(microseconds) {
    const ms = microseconds / 1000;
    return ms >= 1000 ? `${(ms / 1000).toFixed(1)} s` : `${ms.toFixed(ms < 10 ? 1 : 0)} ms`;
}

/** Orders `n9` before `n10`. */
export const byName = new Intl.Collator("en", { numeric: true }).compare;

/**
 * Returns the first names in order, and the number of the others.
 * @param {string[]} all
 */
export function names(all) {
    const first = [...all].sort(byName).slice(0, 8).join(", ");
    return all.length > 8 ? `${first} and ${all.length - 8} more` : first;
}
