//! A figure in SVG: two axes, marks and a legend.

use super::{Axis, escape};

/// Sizes in pixels.
const WIDTH: f64 = 900.0;
const PLOT_HEIGHT: f64 = 280.0;
const TOP: f64 = 22.0;
const RIGHT: f64 = 24.0;
const BOTTOM: f64 = 48.0;
const CHARACTER_WIDTH: f64 = 8.0;
/// Height of a row of a time line: the largest one, and the smallest one with room for a name.
const ROW_MAX: f64 = 26.0;
const ROW_NAMED: f64 = 14.0;
/// Number of rows that are named. With more, they become lower and share the names' space.
const NAMES_MAX: usize = 50;
/// Number of characters of a row's name. Longer ones are cut.
const NAME_MAX: usize = 24;

/// A colour. The named ones differ also for colour-blind readers (Okabe and Ito).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Colour(pub u32);

impl Colour {
    /// Blue.
    pub const BLUE: Self = Self(0x00_72_b2);
    /// Light blue.
    pub const SKY: Self = Self(0x56_b4_e9);
    /// Green.
    pub const GREEN: Self = Self(0x00_9e_73);
    /// Orange.
    pub const ORANGE: Self = Self(0xe6_9f_00);
    /// Red.
    pub const RED: Self = Self(0xd5_5e_00);
    /// Purple.
    pub const PURPLE: Self = Self(0xcc_79_a7);
    /// Grey.
    pub const GREY: Self = Self(0x8a_8f_98);
    /// Black.
    pub const BLACK: Self = Self(0x22_26_2b);

    fn css(self) -> String {
        format!("#{:06x}", self.0)
    }
}

/// The style of a line.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Stroke {
    /// A solid line.
    Solid,
    /// A dashed line.
    Dashed,
}

/// A figure. Marks are drawn in the order of the calls; values outside an axis are drawn at its end.
#[derive(Clone, Debug)]
pub struct Figure {
    x: Axis,
    y: Axis,
    left: f64,
    height: f64,
    /// Zero unless this is a time line.
    row_height: f64,
    marks: String,
    legend: String,
}

impl Figure {
    /// Creates a figure with two axes.
    pub fn new(x: Axis, y: Axis) -> Self {
        Self {
            x,
            y,
            left: 68.0,
            height: PLOT_HEIGHT,
            row_height: 0.0,
            marks: String::new(),
            legend: String::new(),
        }
    }

    /// Creates a figure with one row for each name. The vertical value of a mark is the index of its row.
    pub fn timeline(x: Axis, names: impl IntoIterator<Item = impl AsRef<str>>) -> Self {
        let names: Vec<String> = names.into_iter().map(|name| cut(name.as_ref())).collect();
        let rows = names.len().max(1);
        let longest = names.iter().map(|name| name.chars().count()).max();
        let row_height = (NAMES_MAX as f64 * ROW_NAMED / rows as f64).min(ROW_MAX);
        Self {
            left: (longest.unwrap_or(0) as f64 * CHARACTER_WIDTH + 16.0).max(68.0),
            height: row_height * rows as f64,
            row_height,
            ..Self::new(x, Axis::rows(names, rows.div_ceil(NAMES_MAX)))
        }
    }

    /// Draws a line, and adds it to the legend unless `name` is empty.
    pub fn line(&mut self, points: &[(f64, f64)], colour: Colour, stroke: Stroke, name: &str) {
        let point = |&(x, y): &(f64, f64)| format!("{:.1},{:.1}", self.x_of(x), self.y_of(y));
        let mut points: Vec<String> = points.iter().map(point).collect();
        points.dedup();
        let dashes = match stroke {
            Stroke::Solid => "none",
            Stroke::Dashed => "6 4",
        };
        let style = format!(
            r#"fill="none" stroke="{}" stroke-width="2" stroke-dasharray="{dashes}""#,
            colour.css()
        );
        self.marks += &format!(r#"<polyline points="{}" {style}/>"#, points.join(" "));
        if !name.is_empty() {
            self.add_legend(26, &format!(r#"<path d="M0 6H26" {style}/>"#), name);
        }
    }

    /// Draws an error bar from `low` to `high`.
    pub fn error_bar(&mut self, x: f64, low: f64, high: f64, colour: Colour) {
        let left = self.x_of(x) - 4.0;
        let [low, high] = [low, high].map(|y| self.y_of(y));
        let path = format!("M{left:.1} {low:.1}h8m-4 0V{high:.1}m-4 0h8");
        self.marks += &format!(
            r#"<path d="{path}" fill="none" stroke="{}"/>"#,
            colour.css()
        );
    }

    /// Sets the width of the space for the labels of the vertical axis to that of a time line with names of this length.
    pub fn align_with_names(&mut self, characters: usize) {
        self.left = characters as f64 * CHARACTER_WIDTH + 16.0;
    }

    /// Draws a dot. `tooltip` may be empty.
    pub fn dot(&mut self, x: f64, y: f64, colour: Colour, tooltip: &str) {
        let (x, y, fill) = (self.x_of(x), self.y_of(y), colour.css());
        let attributes = format!(r#"cx="{x:.1}" cy="{y:.1}" r="2.5" fill="{fill}""#);
        self.add_mark("circle", &attributes, tooltip);
    }

    /// Draws a bar in a row of a time line. It is visible even if it has no length. `tooltip` may be empty.
    pub fn span(&mut self, row: usize, from: f64, to: f64, colour: Colour, tooltip: &str) {
        let has_gaps = self.row_height >= ROW_NAMED / 2.0;
        let height = self.row_height * if has_gaps { 0.8 } else { 1.0 };
        let (x, y) = (self.x_of(from), self.y_of(row as f64) - height / 2.0);
        let (width, fill) = ((self.x_of(to) - x).max(2.0), colour.css());
        let attributes = format!(
            r#"x="{x:.1}" y="{y:.1}" width="{width:.1}" height="{height:.1}" fill="{fill}""#
        );
        self.add_mark("rect", &attributes, tooltip);
    }

    /// Draws a part of such a bar: `heights` are its lower and its upper edge, from 0 to 1.
    pub fn strip(
        &mut self,
        row: usize,
        (from, to): (f64, f64),
        heights: (f64, f64),
        colour: Colour,
        tooltip: &str,
    ) {
        let has_gaps = self.row_height >= ROW_NAMED / 2.0;
        let whole = self.row_height * if has_gaps { 0.8 } else { 1.0 };
        let (x, y) = (
            self.x_of(from),
            self.y_of(row as f64) + whole * (0.5 - heights.1),
        );
        let (width, height) = (
            (self.x_of(to) - x).max(1.5),
            whole * (heights.1 - heights.0),
        );
        let attributes = format!(
            r#"x="{x:.1}" y="{y:.2}" width="{width:.1}" height="{height:.2}" fill="{}""#,
            colour.css()
        );
        self.add_mark("rect", &attributes, tooltip);
    }

    /// Shades an interval over the whole height, with a short label above it.
    pub fn band(&mut self, from: f64, to: f64, colour: Colour, label: &str) {
        self.shade(from, to, colour, label);
        let middle = f64::midpoint(self.x_of(from), self.x_of(to));
        self.marks += &text(middle, TOP - 7.0, "middle", label);
    }

    /// As [`Self::band`], with a tooltip instead of the label.
    pub fn shade(&mut self, from: f64, to: f64, colour: Colour, tooltip: &str) {
        let (x, height, fill) = (self.x_of(from), self.height, colour.css());
        let width = (self.x_of(to) - x).max(1.0);
        let attributes = format!(
            r#"x="{x:.1}" y="{TOP}" width="{width:.1}" height="{height:.1}" fill="{fill}" opacity="0.15""#
        );
        self.add_mark("rect", &attributes, tooltip);
    }

    /// Adds a colour to the legend.
    pub fn legend(&mut self, colour: Colour, name: &str) {
        let square = format!(r#"<rect width="12" height="12" fill="{}"/>"#, colour.css());
        self.add_legend(12, &square, name);
    }

    /// Returns the legend and the drawing, as HTML.
    pub(super) fn render(&self) -> String {
        let Self { left, height, .. } = *self;
        let (right, bottom) = (WIDTH - RIGHT, TOP + height);
        let (mut grid, mut labels) = (String::new(), String::new());
        for (value, name) in &self.x.ticks {
            let x = self.x_of(*value);
            grid += &format!("M{x:.1} {TOP}V{:.1}", bottom + 4.0);
            labels += &text(x, bottom + 18.0, "middle", name);
        }
        for (value, name) in &self.y.ticks {
            let y = self.y_of(*value);
            grid += &format!("M{:.1} {y:.1}H{right}", left - 4.0);
            labels += &text(left - 8.0, y + 4.0, "end", name);
        }
        labels += &text((left + right) / 2.0, bottom + 40.0, "middle", &self.x.label);
        let y_label = text(-(TOP + bottom) / 2.0, 14.0, "middle", &self.y.label);
        format!(
            r##"<div class="legend">{}</div>
<svg xmlns="http://www.w3.org/2000/svg" role="img" viewBox="0 0 {WIDTH} {:.0}" font-size="12.5" fill="#22262b">
<path d="{grid}" stroke="#e3e5e8"/>{}
<path d="M{left} {TOP}V{bottom:.1}H{right}" fill="none" stroke="#22262b"/>
{labels}<g transform="rotate(-90)">{y_label}</g></svg>"##,
            self.legend,
            bottom + BOTTOM,
            self.marks,
        )
    }

    fn add_mark(&mut self, element: &str, attributes: &str, tooltip: &str) {
        self.marks += &match escape(tooltip).as_str() {
            "" => format!("<{element} {attributes}/>"),
            tooltip => format!("<{element} {attributes}><title>{tooltip}</title></{element}>"),
        };
    }

    fn add_legend(&mut self, width: u32, symbol: &str, name: &str) {
        let name = escape(name);
        self.legend +=
            &format!(r#"<span><svg width="{width}" height="12">{symbol}</svg>{name}</span>"#);
    }

    fn x_of(&self, value: f64) -> f64 {
        self.left + self.x.position(value) * (WIDTH - RIGHT - self.left)
    }

    fn y_of(&self, value: f64) -> f64 {
        TOP + (1.0 - self.y.position(value)) * self.height
    }
}

fn text(x: f64, y: f64, anchor: &str, text: &str) -> String {
    let text = escape(text);
    format!(r#"<text x="{x:.1}" y="{y:.1}" text-anchor="{anchor}">{text}</text>"#)
}

fn cut(name: &str) -> String {
    match name.char_indices().nth(NAME_MAX) {
        Some((end, _)) => format!("{}…", &name[..end]),
        None => name.to_owned(),
    }
}
