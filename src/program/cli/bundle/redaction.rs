//! Removes the values of options and labels from the files of a bundle.

use std::{cmp::Reverse, collections::BTreeSet};

use serde_json::Value;
use weft_agent::members::labels::LABELS_CHANGED;
use weft_controller::BEFORE_LABEL_ERROR;
use weft_core::{
    model::printable,
    overlay::ENCRYPTED_OPTION,
    phrases::{BEFORE_OPTION, OTHER_OPTIONS},
};

const REMOVED: &str = "removed";
/// The options of the overlay driver. Their values are not redacted.
const KEPT_OPTIONS: [&str; 4] = ["mtu", "vxlan_port", "vxlanid_list", ENCRYPTED_OPTION];
/// Minimum length of a value that is removed wherever it appears. Shorter ones, such as `true`, are parts of unrelated texts.
const SEARCHED_MIN: usize = 8;
/// Texts in the log after which the rest of the line has such values, also those that no network or node has any more.
const BEFORE_VALUES: [&str; 2] = [LABELS_CHANGED, OTHER_OPTIONS];

/// The values that were found in documents.
#[derive(Default)]
pub(super) struct Redaction {
    /// The longest first, because it may contain another.
    values: BTreeSet<(Reverse<usize>, String)>,
}

impl Redaction {
    /// Removes the values from the fields that have them, and remembers them.
    pub(super) fn remove_fields(&mut self, document: &mut Value) {
        let is_overlay = document["driver"] == "overlay";
        match document {
            Value::Array(items) => items.iter_mut().for_each(|item| self.remove_fields(item)),
            Value::Object(fields) => {
                for (field, value) in fields {
                    match (field.as_str(), value) {
                        ("options" | "labels", Value::Object(values)) => {
                            for (name, value) in values {
                                if !is_overlay || !KEPT_OPTIONS.contains(&name.as_str()) {
                                    self.remove(value);
                                }
                            }
                        }
                        ("zone", value) => self.remove(value),
                        (_, value) => self.remove_fields(value),
                    }
                }
            }
            Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {}
        }
    }

    fn remove(&mut self, value: &mut Value) {
        if let Value::String(text) = value {
            let text = std::mem::replace(text, REMOVED.to_owned());
            if text.len() >= SEARCHED_MIN {
                self.values.insert((Reverse(text.len()), text));
            }
        }
    }

    /// Removes the values from all texts of a document, such as warnings.
    pub(super) fn mask_texts(&self, document: &mut Value) {
        match document {
            Value::String(text) => *text = self.mask(text),
            Value::Array(items) => items.iter_mut().for_each(|item| self.mask_texts(item)),
            Value::Object(fields) => fields.values_mut().for_each(|field| self.mask_texts(field)),
            Value::Null | Value::Bool(_) | Value::Number(_) => {}
        }
    }

    /// Removes the values, join tokens and control characters from the lines of a text.
    pub(super) fn mask_lines(&self, text: &str) -> String {
        let masked = |line| printable(&self.mask(line).replace('\t', "    ")) + "\n";
        text.lines().map(masked).collect()
    }

    fn mask(&self, line: &str) -> String {
        let mut masked = match start_of_values(line) {
            Some(start) => format!("{}[{REMOVED}]", &line[..start]),
            None => line.to_owned(),
        };
        for (_, value) in &self.values {
            if masked.contains(value) {
                masked = masked.replace(value, REMOVED);
            }
        }
        masked
    }
}

/// Returns the position after a text of [`BEFORE_VALUES`], after `option NAME=` in an error, or of the quoted value of an invalid
/// label. A value has no recognisable end.
fn start_of_values(line: &str) -> Option<usize> {
    let after_texts = BEFORE_VALUES
        .iter()
        .filter_map(|text| Some(line.find(text)? + text.len()));
    let after_options = line.match_indices(BEFORE_OPTION).filter_map(|(at, word)| {
        let start = at + word.len();
        let (name, _) = line[start..].split_once('=')?;
        (!name.contains(' ') && !KEPT_OPTIONS.contains(&name)).then_some(start + name.len() + 1)
    });
    let of_label = line
        .find(BEFORE_LABEL_ERROR)
        .and_then(|start| Some(start + line[start..].find('"')?));
    after_texts.chain(after_options).chain(of_label).min()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn values_are_removed_from_fields_and_from_texts() {
        let mut redaction = Redaction::default();
        let mut document = json!([
            {"driver": "overlay", "options": {"mtu": "1400", "org.key": "password"}},
            {"driver": "lan", "options": {"mtu": "1"}, "reason": "password is wrong"},
            {"labels": {"zone": "a"}, "zone": "a"},
        ]);

        redaction.remove_fields(&mut document);
        redaction.mask_texts(&mut document);

        let expected = json!([
            {"driver": "overlay", "options": {"mtu": "1400", "org.key": REMOVED}},
            {"driver": "lan", "options": {"mtu": REMOVED}, "reason": "removed is wrong"},
            {"labels": {"zone": REMOVED}, "zone": REMOVED},
        ]);
        assert_eq!(document, expected);
    }

    #[test]
    fn value_of_an_invalid_label_is_removed() {
        let start = "labels of container web have no effect: the label weft.sticky is ";
        let mut document = json!([format!("{start}\"hush\": use true or false")]);

        Redaction::default().mask_texts(&mut document);

        assert_eq!(document, json!([format!("{start}[removed]")]));
    }

    #[test]
    fn former_values_are_removed_from_the_log() {
        let log = "labels of this node changed labels=a=b\nit lacks the option a.b=c d: use it\nuse --option mtu=1400";

        let masked = Redaction::default().mask_lines(log);

        assert_eq!(
            masked,
            "labels of this node changed[removed]\nit lacks the option a.b=[removed]\nuse --option mtu=1400\n"
        );
    }
}
