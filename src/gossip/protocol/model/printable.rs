//! Text from users and other programs in messages and log lines.

/// Number of characters that remain at each end of a longer text.
const KEPT: usize = 1_000;
/// The beginning of a join token, and the least number of further characters that count as one.
const TOKEN: (&str, usize) = ("weft-1-", 32);

/// Returns one line of limited length, without join tokens and without characters that control a terminal.
pub fn printable(text: &str) -> String {
    let masked = without_tokens(text);
    let omitted = masked.chars().count().saturating_sub(2 * KEPT);
    let mut shown = String::new();
    for (at, c) in masked.chars().enumerate() {
        match at.checked_sub(KEPT).filter(|at| *at < omitted) {
            Some(0) => shown.push('…'),
            Some(_) => {}
            None if controls_terminal(c) => shown.extend(c.escape_default()),
            None => shown.push(c),
        }
    }
    shown
}

/// Returns whether this is a control character, or one that changes the direction of text.
pub fn controls_terminal(c: char) -> bool {
    c.is_control() || matches!(c, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

fn without_tokens(text: &str) -> String {
    let (prefix, least) = TOKEN;
    let mut parts = text.split(prefix);
    let mut masked = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let rest = part.trim_start_matches(|c: char| c.is_ascii_alphanumeric() || c == '-');
        masked.push_str(prefix);
        match part.len() - rest.len() >= least {
            true => masked.extend(["…", rest]),
            false => masked.push_str(part),
        }
    }
    masked
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_are_escaped() {
        assert_eq!(printable("é\n\x1b[31m\u{202e}"), r"é\n\u{1b}[31m\u{202e}");
    }

    #[test]
    fn token_is_masked_but_a_similar_name_is_not() {
        let text = format!("'weft-1-{0}-{0}' on weft-1-db", "a1".repeat(16));

        assert_eq!(printable(&text), "'weft-1-…' on weft-1-db");
    }

    #[test]
    fn long_text_keeps_both_ends() {
        let shown = printable(&format!("name {} is invalid", "ü".repeat(100_000)));

        assert!(shown.starts_with("name ü") && shown.ends_with("ü is invalid"));
        assert_eq!(shown.chars().count(), 2 * KEPT + 1);
    }
}
