//! The examples of the README and of the manual: their commands, and the output that they show.

use anyhow::{Context, ensure};

/// Units that a command chooses by the size of a time.
const TIME_UNITS: [&str; 3] = ["µs", "ms", "s"];

/// Returns the text under a heading of the second level.
pub fn section<'a>(page: &'a str, heading: &str) -> anyhow::Result<&'a str> {
    let found = page.split_once(&format!("\n## {heading}\n"));
    let (_, rest) = found.with_context(|| format!("the page has no section {heading:?}"))?;
    Ok(rest.split("\n## ").next().unwrap_or_default())
}

/// Returns the code blocks in a language.
pub fn blocks<'a>(section: &'a str, language: &str) -> Vec<&'a str> {
    let start = format!("```{language}\n");
    let blocks = section.split(&start).skip(1);
    blocks
        .filter_map(|block| block.split("```").next())
        .collect()
}

/// Checks that the output has the lines of an excerpt, in their order. Numbers, units of time and the widths of columns may differ.
/// A line `…` of the excerpt is skipped.
pub fn check_excerpt(excerpt: &str, output: &str) -> anyhow::Result<()> {
    let mut printed = output.lines().map(stable_words);
    for line in excerpt.lines().filter(|line| *line != "…") {
        let expected = stable_words(line);
        ensure!(
            printed.any(|words| words == expected),
            "the output lacks the line {line:?}:\n{output}"
        );
    }
    Ok(())
}

/// Returns the words of a line without the parts that differ between runs. A number becomes an empty word.
fn stable_words(line: &str) -> Vec<String> {
    let is_in_number = |character: char| character.is_ascii_digit() || character == '.';
    line.split_whitespace()
        .filter(|word| !TIME_UNITS.contains(&word.trim_end_matches(',')))
        .map(|word| word.replace(is_in_number, ""))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn excerpt_may_differ_only_in_numbers_and_omitted_lines() {
        let check = |output| check_excerpt("ok  put 9.5 ms\n…\ndone on n1\n", output);

        assert!(check("title\nok put   12 s\nmore\ndone on n2\n").is_ok());
        assert!(check("failed put 9.5 ms\ndone on n1\n").is_err());
        assert!(check("ok put\ndone on n1\n").is_err());
        assert!(check("done on n1\nok put 9.5 ms\n").is_err());
    }
}
