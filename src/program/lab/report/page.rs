//! The HTML page of a report.

use super::{Figure, escape};

const STYLE: &str = "\
body{font:15px/1.45 system-ui,'Liberation Sans',sans-serif;color:#22262b;background:#fff;max-width:900px;margin:2em auto;padding:0 1em}
h1{font-size:1.6em;margin:0}h2{font-size:1.15em;margin:1.6em 0 .5em}
.subtitle{color:#5a6069;margin:.2em 0 1em}
.good,.bad,.warning{border-left:4px solid #009e73;background:#f4f5f6;padding:.4em .8em}.bad{border-color:#d55e00}.warning{border-color:#e69f00}
.finding p{margin:.3em 0;font-size:.92em}p,td{overflow-wrap:anywhere}.finding{margin:1em 0}
.scroll{overflow-x:auto}.scroll td{overflow-wrap:normal}.wide{font-size:.86em}.wide th,.wide td{padding:.2em .45em}
table{border-collapse:collapse;margin:.8em 0;border-top:1.5px solid;border-bottom:1.5px solid;font-variant-numeric:tabular-nums}
th,td{padding:.2em .8em;text-align:left;vertical-align:top}thead th{border-bottom:1px solid}.number{text-align:right}td.number{white-space:nowrap}
tbody th{font-weight:400;color:#5a6069;white-space:nowrap}
figure{margin:1.2em 0;break-inside:avoid}figure>svg{width:100%;display:block}figcaption{font-size:.92em}
.legend{display:flex;flex-wrap:wrap;justify-content:center;gap:0 1.3em;font-size:.86em}.legend svg{margin-right:.4em;vertical-align:-1px}";

/// A table with more columns gets a smaller font.
const COLUMNS_MAX: usize = 6;

/// A page, built from top to bottom.
#[derive(Clone, Debug)]
pub struct Page {
    html: String,
    figures: usize,
}

impl Page {
    /// Starts a page.
    pub fn new(title: &str, subtitle: &str) -> Self {
        let (title, subtitle) = (escape(title), escape(subtitle));
        let html = format!(
            r#"<!doctype html>
<html lang="en"><head><meta charset="utf-8"><meta name="viewport" content="width=device-width,initial-scale=1">
<title>{title}</title><style>{STYLE}</style></head><body>
<h1>{title}</h1><p class="subtitle">{subtitle}</p>
"#
        );
        Self { html, figures: 0 }
    }

    /// Adds a heading.
    pub fn heading(&mut self, text: &str) {
        self.html += &format!("<h2>{}</h2>\n", escape(text));
    }

    /// Adds a paragraph.
    pub fn paragraph(&mut self, text: &str) {
        self.html += &format!("<p>{}</p>\n", escape(text));
    }

    /// Adds a highlighted paragraph with a result.
    pub fn verdict(&mut self, is_good: bool, text: &str) {
        let class = if is_good { "good" } else { "bad" };
        self.html += &format!("<p class=\"{class}\">{}</p>\n", escape(text));
    }

    /// Adds a highlighted paragraph about what limits a result.
    pub(crate) fn warning(&mut self, text: &str) {
        self.html += &format!("<p class=\"warning\">{}</p>\n", escape(text));
    }

    /// Adds a highlighted statement with its evidence: a failure, or else a warning.
    pub(crate) fn finding(&mut self, is_failure: bool, statement: &str, evidence: &[&str]) {
        let class = if is_failure { "bad" } else { "warning" };
        self.html += &format!(
            "<div class=\"finding {class}\"><b>{}</b>",
            escape(statement)
        );
        for text in evidence {
            self.paragraph(text);
        }
        self.html += "</div>\n";
    }

    /// Adds a table of names and values, such as parameters.
    pub fn facts<'a>(&mut self, facts: impl IntoIterator<Item = (&'a str, String)>) {
        self.html += "<table><tbody>\n";
        for (name, value) in facts {
            let (name, value) = (escape(name), escape(&value));
            self.html += &format!("<tr><th>{name}</th><td>{value}</td></tr>\n");
        }
        self.html += "</tbody></table>\n";
    }

    /// Adds a table. A column after the first is aligned to the right if one of its cells begins with a number.
    pub fn table(&mut self, columns: &[&str], rows: impl IntoIterator<Item = Vec<String>>) {
        let rows: Vec<Vec<String>> = rows.into_iter().collect();
        let is_number = |cell: &String| {
            let unsigned = cell.trim_start_matches(['+', '-', '±']);
            unsigned.starts_with(|first: char| first.is_ascii_digit())
        };
        let has_numbers: Vec<bool> = (0..columns.len())
            .map(|at| at > 0 && rows.iter().filter_map(|row| row.get(at)).any(is_number))
            .collect();
        let cell = |element: &str, text: &str, is_number: bool| {
            let class = if is_number { " class=\"number\"" } else { "" };
            format!("<{element}{class}>{}</{element}>", escape(text))
        };
        let size = if columns.len() > COLUMNS_MAX {
            " wide"
        } else {
            ""
        };
        self.html += &format!("<div class=\"scroll{size}\"><table><thead><tr>");
        for (name, is_number) in columns.iter().zip(&has_numbers) {
            self.html += &cell("th", name, *is_number);
        }
        self.html += "</tr></thead><tbody>\n";
        for row in &rows {
            self.html += "<tr>";
            for (text, is_number) in row.iter().zip(&has_numbers) {
                self.html += &cell("td", text, *is_number);
            }
            self.html += "</tr>\n";
        }
        self.html += "</tbody></table></div>\n";
    }

    /// Adds a figure with a numbered caption.
    pub fn figure(&mut self, figure: &Figure, caption: &str) {
        self.figures += 1;
        self.html += &format!(
            "<figure>{}<figcaption><b>Figure {}.</b> {}</figcaption></figure>\n",
            figure.render(),
            self.figures,
            escape(caption)
        );
    }

    /// Returns the HTML document.
    pub fn finish(self) -> String {
        self.html + "</body></html>\n"
    }
}
