//! Checks of the manual: its links, its length, its figures, and the places that name earlier releases.

use std::{
    fs,
    path::{Path, PathBuf},
};

use pulldown_cmark::{Event, Options, Parser, Tag, TagEnd};

use crate::tidy::{files, root};

/// For all pages in `docs`, counted like `wc -w`. At the limit, remove a subject; do not shorten sentences.
const MAX_WORDS: usize = 37_000;
/// For the newest release in the changelog.
const MAX_RELEASE_WORDS: usize = 1_200;
const MAX_README_LINES: usize = 169;

#[test]
fn links_lead_to_files_and_headings() {
    let mut faults = Vec::new();
    let others = ["README.md", "CHANGELOG.md"].map(|name| root().join(name));
    let all = ["docs", "benches", "cluster-tests"].map(pages).concat();

    for page in all.iter().chain(&others) {
        let mut broken = local_links(page);
        broken.retain(|link| !leads_somewhere(page, link));
        faults.extend(broken.iter().map(|link| fault(page, link)));
    }

    assert!(faults.is_empty(), "{}", faults.join("\n"));
}

#[test]
fn pages_named_in_messages_alerts_and_packages_exist() {
    let folders = ["src", "packaging", "examples", "benches", "docs", ".ci"];
    let mut faults = Vec::new();
    let mut count = 0;

    for file in folders.map(files).concat() {
        let text = read(&file);
        let words =
            text.split(|letter: char| !letter.is_alphanumeric() && !"/.-_#".contains(letter));
        for name in words.filter(|word| word.starts_with("docs/")) {
            count += 1;
            if !leads_somewhere(&root().join("README.md"), name.trim_end_matches('.')) {
                faults.push(fault(&file, name));
            }
        }
    }

    assert!(faults.is_empty(), "{}", faults.join("\n"));
    assert!(count > 0, "the help names pages");
}

#[test]
fn source_files_named_in_pages_exist() {
    let mut faults = Vec::new();
    let mut count = 0;

    for page in pages("docs") {
        for name in read(&page).split('`').filter(|name| name.ends_with(".rs")) {
            count += 1;
            if !root().join(name).is_file() {
                faults.push(fault(&page, name));
            }
        }
    }

    assert!(faults.is_empty(), "{}", faults.join("\n"));
    assert!(count > 0, "the architecture page names files");
}

#[test]
fn index_links_to_each_page() {
    let index = root().join("docs/README.md");
    let links = local_links(&index);

    let mut missing = pages("docs");
    missing.retain(|page| *page != index && !links.iter().any(|link| page.ends_with(link)));

    assert_eq!(missing, Vec::<PathBuf>::new());
}

#[test]
fn manual_is_short() {
    let count = |page: &PathBuf| read(page).split_whitespace().count();

    let words: usize = pages("docs").iter().map(count).sum();

    assert!(words <= MAX_WORDS, "the manual has {words} words");
}

#[test]
fn readme_and_newest_release_notes_are_short() {
    let changelog = read(&root().join("CHANGELOG.md"));
    let newest = changelog.split("\n## ").nth(1).unwrap();

    let lines = read(&root().join("README.md")).lines().count();
    let words = newest.split_whitespace().count();

    assert!(lines <= MAX_README_LINES, "the README has {lines} lines");
    assert!(words <= MAX_RELEASE_WORDS, "the release has {words} words");
}

#[test]
fn readme_has_the_figures_of_the_performance_page() {
    let readme = read(&root().join("README.md"));
    let page = read(&root().join("docs/reference/performance.md"));
    let library = |system| {
        let columns = [
            "median write",
            "crash known everywhere",
            "idle traffic of a node",
        ];
        columns.map(|column| cell(&page, system, column))
    };
    let daemon = |system| {
        let rows = [
            "until all show it",
            "until it is hidden everywhere",
            "traffic",
        ];
        rows.map(|row| cell(&page, row, system))
    };

    for (system, measured) in [
        ("**Weft**, 30 library nodes", library("Weft")),
        (
            "memberlist (the Rust crate), 30 nodes",
            library("memberlist, `lan` (default)"),
        ),
        ("chitchat, 30 nodes", library("chitchat, 1 s (default)")),
        ("**Weft**, 100 daemons", daemon("with a secret")),
        ("Serf, 100 agents", daemon("Serf")),
    ] {
        let columns = [
            "a write reaches all",
            "a crash is known",
            "idle traffic of a node",
        ];
        let shown = columns.map(|column| cell(&readme, system, column));
        assert_eq!(shown, measured, "{system}");
    }
    let [_, detection, _] = library("chitchat, 20 ms");
    for text in [
        format!("a crash is known in {detection} if"),
        format!("takes {} on", cell(&page, "`cargo run -- demo`", "time")),
        format!(
            "then take {}.",
            cell(&page, "`cargo test --workspace`", "time")
        ),
    ] {
        assert!(readme.contains(&text), "{text}");
    }
}

/// Debug builds contain the deliberate defects.
#[test]
fn no_page_suggests_the_program_of_a_debug_build() {
    let mut found = pages("docs");
    found.push(root().join("README.md"));

    found.retain(|page| read(page).contains("target/debug/weft"));

    assert_eq!(found, Vec::<PathBuf>::new());
}

#[test]
fn rust_paths_for_drivers_are_those_of_the_library_guide() {
    let mut found = pages("docs");

    found.retain(|page| read(page).contains("`weft::driver"));

    assert_eq!(found, Vec::<PathBuf>::new(), "use `weft_node::driver`");
}

#[test]
fn only_the_section_on_upgrades_names_earlier_releases() {
    let released = root().join("cluster-tests/released");
    let is_earlier_release = |word: &str| {
        let version = word.trim_matches('.');
        version != env!("CARGO_PKG_VERSION") && released.join(version).join("commit").is_file()
    };
    let mut faults = Vec::new();

    for page in pages("docs").iter().chain([&root().join("README.md")]) {
        let text = read(page);
        let sections = text
            .split("\n## ")
            .filter(|section| !section.starts_with("Upgrade"));
        for line in sections.flat_map(str::lines) {
            let mut numbers = line.split(|letter: char| !letter.is_ascii_digit() && letter != '.');
            if numbers.any(is_earlier_release) {
                faults.push(fault(page, line));
            }
        }
    }

    assert!(faults.is_empty(), "{}", faults.join("\n"));
}

#[test]
fn each_release_begins_with_a_summary_and_the_upgrade_steps() {
    let changelog = read(&root().join("CHANGELOG.md"));
    let releases: Vec<_> = changelog.split("\n## ").skip(1).collect();

    for release in &releases {
        let (title, text) = release.split_once('\n').unwrap();
        let mut parts = text.split("\n### ");
        assert_eq!(parts.next().unwrap().trim().lines().count(), 5, "{title}");
        // No upgrade leads to the oldest release.
        if Some(release) != releases.last() {
            let steps = parts.next().unwrap();
            assert!(
                steps.starts_with("Upgrade") && steps.contains("\n1. "),
                "{title}"
            );
        }
    }
    assert!(releases.len() > 1);
}

fn pages(folder: &str) -> Vec<PathBuf> {
    let mut found = files(folder);
    found.retain(|path| path.extension().is_some_and(|extension| extension == "md"));
    found
}

/// Returns a cell of the table that has this column, from the last row that has the cell `row`.
fn cell<'a>(page: &'a str, row: &str, column: &str) -> &'a str {
    let cells = |line: &'a str| Vec::from_iter(line.split('|').map(str::trim));
    let found = page.split("\n\n").find_map(|table| {
        let mut rows = table.lines().map(cells);
        let at = rows.next()?.iter().position(|name| *name == column)?;
        Some(rows.rfind(|cells| cells.contains(&row))?[at])
    });
    found.unwrap_or_else(|| panic!("no table has the row {row:?} and the column {column:?}"))
}

fn local_links(page: &Path) -> Vec<String> {
    let mut links = Vec::new();
    for event in Parser::new_ext(&read(page), Options::ENABLE_TABLES) {
        if let Event::Start(Tag::Link { dest_url, .. } | Tag::Image { dest_url, .. }) = event
            && !dest_url.contains("://")
        {
            links.push(dest_url.into_string());
        }
    }
    links
}

fn leads_somewhere(page: &Path, link: &str) -> bool {
    let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
    let target = if file.is_empty() {
        page.to_owned()
    } else {
        page.with_file_name(file)
    };
    target.exists() && (anchor.is_empty() || anchors(&target).iter().any(|known| known == anchor))
}

/// Returns the anchors that GitHub and GitLab derive from the headings.
fn anchors(page: &Path) -> Vec<String> {
    let mut anchors = Vec::new();
    let mut heading = String::new();
    for event in Parser::new(&read(page)) {
        if let Event::Start(Tag::Heading { .. }) = event {
            heading.clear();
        } else if let Event::Text(text) | Event::Code(text) = event {
            heading.push_str(&text);
        } else if let Event::End(TagEnd::Heading(_)) = event {
            heading.retain(|letter| letter.is_alphanumeric() || " -_".contains(letter));
            anchors.push(heading.to_lowercase().replace(' ', "-"));
        }
    }
    anchors
}

fn read(file: &Path) -> String {
    String::from_utf8_lossy(&fs::read(file).unwrap()).into_owned()
}

fn fault(file: &Path, text: &str) -> String {
    format!("{}: {text}", file.display())
}
