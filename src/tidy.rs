//! Checks of the source tree that neither Cargo nor Clippy can make: order of modules, module documentation, top level, and the
//! files that the documentation names.
//!
//! Cargo enforces which package may use which (see the `Cargo.toml` of each folder in `src`).

use std::{
    fs,
    path::{Path, PathBuf},
};

/// The modules of `core`, in order. A module uses only modules before it, so there are no cycles.
const CORE_MODULES: [&str; 14] = [
    "model",
    "wire",
    "membership",
    "netdb",
    "watch",
    "ipam",
    "prevote",
    "overlay",
    "tables",
    "services",
    "policy",
    "diagnosis",
    "allocator",
    "node",
];

/// Entries of the top level, apart from dotfiles and the files that `.gitignore` names.
const TOP_LEVEL: [&str; 12] = [
    "CHANGELOG.md",
    "Cargo.lock",
    "Cargo.toml",
    "Dockerfile",
    "LICENSE",
    "README.md",
    "benches",
    "cluster-tests",
    "docker-compose.yml",
    "docs",
    "packaging",
    "src",
];

#[test]
fn modules_of_core_use_only_modules_before_them() {
    let mut faults = Vec::new();
    for (at, module) in CORE_MODULES.iter().enumerate() {
        for path in rust_files(&format!("src/core/{module}")) {
            let text = fs::read_to_string(&path).unwrap();
            let later = CORE_MODULES[at + 1..]
                .iter()
                .filter(|later| uses(&text, later));
            faults.extend(later.map(|later| format!("{}: uses {later}", path.display())));
        }
    }
    assert!(faults.is_empty(), "{}", faults.join("\n"));
}

#[test]
fn each_folder_of_src_is_a_package_of_the_map() {
    let map = include_str!("lib.rs");
    let entries = fs::read_dir(root().join("src")).unwrap();
    let paths = entries.map(|entry| entry.unwrap().path());

    for folder in paths.filter(|path| path.is_dir()) {
        let name = folder.file_name().unwrap().to_str().unwrap();
        assert!(folder.join("Cargo.toml").is_file(), "{name} is no package");
        assert!(map.contains(&format!("`{name}`")), "lib.rs lacks {name}");
    }
}

#[test]
fn files_begin_with_their_purpose() {
    let mut faults = Vec::new();
    for path in ["src", "cluster-tests", "benches"].map(rust_files).concat() {
        let text = fs::read_to_string(&path).unwrap();
        if !text.starts_with("//!") {
            faults.push(format!("{}: no module documentation", path.display()));
        }
    }
    assert!(faults.is_empty(), "{}", faults.join("\n"));
}

#[test]
fn the_top_level_is_fixed() {
    let ignored = fs::read_to_string(root().join(".gitignore")).unwrap_or_default();
    let unknown: Vec<String> = fs::read_dir(root())
        .unwrap()
        .map(|entry| entry.unwrap().file_name().into_string().unwrap())
        .filter(|name| !name.starts_with('.') && !TOP_LEVEL.contains(&name.as_str()))
        .filter(|name| !ignored.lines().any(|line| line.trim_matches('/') == name))
        .collect();
    assert_eq!(unknown, [""; 0], "move them to a folder that exists");
}

#[test]
fn source_files_that_the_documentation_names_exist() {
    let mut missing = Vec::new();
    let mut count = 0;
    for page in fs::read_dir(root().join("docs")).unwrap() {
        let page = page.unwrap().path();
        if page.extension().is_none_or(|extension| extension != "md") {
            continue;
        }
        let text = fs::read_to_string(&page).unwrap();
        let named = text.split('`').filter(|name| name.ends_with(".rs"));
        for name in named {
            count += 1;
            if !root().join(name).is_file() {
                missing.push(format!("{}: {name}", page.display()));
            }
        }
    }
    assert_eq!(missing, [""; 0]);
    assert!(count > 0, "the architecture page names files");
}

/// Returns whether the code names a module of its package: `crate::name`, or `name` directly in `use crate::{…}`.
fn uses(text: &str, module: &str) -> bool {
    let mut is_in_group = false;
    text.lines().any(|line| {
        // A re-export only keeps a former path.
        if line.trim_start().starts_with("//") || line.starts_with("pub use crate::") {
            return false;
        }
        if line == "use crate::{" {
            is_in_group = true;
        } else if line == "};" {
            is_in_group = false;
        }
        let is_named =
            |rest: &str| rest.starts_with(module) && !rest[module.len()..].starts_with(is_word);
        let grouped = line.strip_prefix("    ").filter(|_| is_in_group);
        line.split("crate::").skip(1).any(is_named) || grouped.is_some_and(is_named)
    })
}

fn is_word(character: char) -> bool {
    character == '_' || character.is_alphanumeric()
}

fn root() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR"))
}

/// Returns every Rust file in a folder of the repository, without build results.
fn rust_files(folder: &str) -> Vec<PathBuf> {
    fn collect(folder: &Path, found: &mut Vec<PathBuf>) {
        for entry in fs::read_dir(folder).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() && path.file_name().is_some_and(|name| name != "target") {
                collect(&path, found);
            } else if path.extension().is_some_and(|extension| extension == "rs") {
                found.push(path);
            }
        }
    }
    let mut found = Vec::new();
    collect(&root().join(folder), &mut found);
    assert!(!found.is_empty(), "no Rust file in {folder}");
    found
}
