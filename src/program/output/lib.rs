//! Standard output of commands: text and tables, or JSON with `--json`.

use std::io::{self, Write};

use clap::builder::styling::{AnsiColor, Style};
use comfy_table::{ContentArrangement, presets};
use serde::Serialize;
use weft_core::model::{controls_terminal, printable};

/// Output format of a command.
#[derive(Debug, Clone, Copy)]
pub struct Output {
    json: bool,
}

/// Style of a text, by meaning.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Tone {
    /// Normal text.
    Plain,
    /// A healthy state.
    Good,
    /// A state that may need attention.
    Warning,
    /// An error.
    Bad,
    /// Less important text.
    Faint,
    /// A heading.
    Heading,
}

impl Tone {
    fn style(self) -> Style {
        match self {
            Self::Plain => Style::new(),
            Self::Good => AnsiColor::Green.on_default(),
            Self::Warning => AnsiColor::Yellow.on_default(),
            Self::Bad => AnsiColor::Red.on_default(),
            Self::Faint => Style::new().dimmed(),
            Self::Heading => Style::new().bold(),
        }
    }

    /// Adds the escape codes of this style. They are removed on output if it is not a terminal.
    pub fn paint(self, text: &str) -> String {
        let style = self.style();
        format!("{style}{text}{style:#}")
    }
}

impl Output {
    /// Creates an output, in JSON or as text.
    pub fn new(json: bool) -> Self {
        Self { json }
    }

    /// Prints a value as indented JSON, or the text that `show` returns.
    pub fn answer<T: Serialize>(
        self,
        value: &T,
        show: impl FnOnce(&T) -> String,
    ) -> io::Result<()> {
        if self.json {
            self.line(&to_json(value)?)
        } else {
            self.line(show(value).trim_end_matches('\n'))
        }
    }

    /// Prints one of several values: JSON on a single line, or the text that `show` returns.
    pub fn each<T: Serialize>(self, value: &T, show: impl FnOnce(&T) -> String) -> io::Result<()> {
        if self.json {
            self.line(&serde_json::to_string(value)?)
        } else {
            self.line(&show(value))
        }
    }

    /// Prints a line, unless the output is JSON.
    pub fn print_line(self, line: &str) -> io::Result<()> {
        if self.json { Ok(()) } else { self.line(line) }
    }

    /// Writes bytes unchanged.
    pub fn bytes(self, bytes: &[u8]) -> io::Result<()> {
        let mut out = io::stdout().lock();
        out.write_all(bytes)?;
        out.flush()
    }

    /// Returns whether the output is JSON.
    pub fn is_json(self) -> bool {
        self.json
    }

    fn line(self, line: &str) -> io::Result<()> {
        let mut out = anstream::stdout().lock();
        writeln!(out, "{line}")?;
        out.flush()
    }
}

fn to_json<T: Serialize>(value: &T) -> io::Result<String> {
    Ok(serde_json::to_string_pretty(value)?)
}

/// Writes a line to standard error. Errors are ignored.
pub fn print_error(line: &str) {
    let _ = writeln!(anstream::stderr().lock(), "{line}");
}

/// Writes a warning or a note about the progress to standard error.
pub fn print_notice(line: &str) {
    print_error(&Tone::Warning.paint(&printable(line)));
}

/// A table without borders. Colours apply to entire rows, so that the columns stay aligned.
pub struct Listing {
    table: comfy_table::Table,
    tones: Vec<Tone>,
}

impl Listing {
    /// Creates a table with these columns.
    pub fn new(columns: &[&str]) -> Self {
        let mut table = comfy_table::Table::new();
        table
            .load_style(presets::NOTHING)
            .set_content_arrangement(ContentArrangement::Disabled)
            .set_header(columns.iter().copied());
        for column in table.column_iter_mut() {
            column.set_padding((0, 2));
        }
        Self {
            table,
            tones: Vec::new(),
        }
    }

    /// Adds a row.
    pub fn row(&mut self, tone: Tone, cells: Vec<String>) {
        // A line end would break the table, and other control characters the terminal.
        let plain = |cell: String| -> String {
            cell.chars()
                .map(|c| if controls_terminal(c) { ' ' } else { c })
                .collect()
        };
        self.table.add_row(cells.into_iter().map(plain));
        self.tones.push(tone);
    }

    /// Returns the formatted lines.
    pub fn render(&self) -> String {
        let tones = std::iter::once(Tone::Heading).chain(self.tones.iter().copied());
        let lines = self.table.lines().zip(tones);
        lines
            .map(|(line, tone)| tone.paint(line.trim_end()) + "\n")
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plain(styled: &str) -> String {
        anstream::adapter::strip_str(styled).to_string()
    }

    #[test]
    fn columns_are_aligned_without_borders() {
        let mut listing = Listing::new(&["NAME", "STATE"]);
        listing.row(Tone::Good, vec!["n1".to_owned(), "alive".to_owned()]);
        listing.row(Tone::Bad, vec!["longer".to_owned(), "down".to_owned()]);

        let shown = plain(&listing.render());

        assert_eq!(shown, "NAME    STATE\nn1      alive\nlonger  down\n");
    }

    #[test]
    fn control_characters_in_a_cell_are_replaced() {
        let mut listing = Listing::new(&["VALUE"]);
        listing.row(Tone::Plain, vec!["a\nb\x1b[31m".to_owned()]);

        assert_eq!(plain(&listing.render()), "VALUE\na b [31m\n");
    }
}
