//! Reports of `weft bench`, `weft chaos` and `weft experiment`: one HTML file with tables and SVG figures, without scripts or other files.
//!
//! Every text argument is escaped, so names and messages stay text.
//!
//! ```
//! use weft_lab::report::{Axis, Colour, Figure, Page};
//!
//! let mut figure = Figure::timeline(Axis::linear("time (s)", 0.0, 60.0), ["n1", "n2"]);
//! figure.span(1, 10.0, 25.0, Colour::RED, "n2 is killed");
//! figure.legend(Colour::RED, "killed");
//! let mut page = Page::new("Chaos test", "2 nodes");
//! page.figure(&figure, "Faults of each node.");
//! assert!(page.finish().contains("n2 is killed"));
//! ```

mod axis;
mod figure;
mod page;

pub use self::{
    axis::Axis,
    figure::{Colour, Figure, Stroke},
    page::Page,
};

/// Escapes a text for an element or a quoted attribute. Control characters become spaces.
fn escape(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for character in text.chars() {
        match character {
            '&' => escaped.push_str("&amp;"),
            '<' => escaped.push_str("&lt;"),
            '>' => escaped.push_str("&gt;"),
            '"' => escaped.push_str("&quot;"),
            '\'' => escaped.push_str("&#39;"),
            control if control.is_control() => escaped.push(' '),
            other => escaped.push(other),
        }
    }
    escaped
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn markup_in_any_text_stays_text() {
        let text = "<script>\"&";
        let mut figure = Figure::timeline(Axis::linear(text, 0.0, 1.0), [text]);
        figure.span(0, 0.0, 1.0, Colour::RED, text);
        figure.dot(0.5, 0.0, Colour::RED, text);
        figure.band(0.0, 1.0, Colour::GREY, text);
        figure.legend(Colour::RED, text);
        figure.line(&[(0.0, 0.0)], Colour::RED, Stroke::Solid, text);
        let mut page = Page::new(text, text);

        page.heading(text);
        page.paragraph(text);
        page.verdict(false, text);
        page.warning(text);
        page.finding(true, text, &[text]);
        page.facts([(text, text.to_owned())]);
        page.table(&[text], [vec![text.to_owned()]]);
        page.figure(&figure, text);

        let html = page.finish();
        assert!(!html.contains("<script"), "{html}");
        assert!(html.contains("&lt;script&gt;&quot;&amp;"));
    }

    #[test]
    fn timeline_names_all_of_few_rows_and_some_of_many() {
        let labels = |rows: usize| {
            let names = (0..rows).map(|row| format!("node{row}"));
            let figure = Figure::timeline(Axis::linear("s", 0.0, 1.0), names);
            figure.render().matches(">node").count()
        };

        assert_eq!(labels(3), 3);
        assert_eq!(labels(50), 50);
        assert_eq!(labels(200), 50);
    }
}
