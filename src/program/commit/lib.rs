//! The commit from which the program is built.
//!
//! A build script would make Cargo compile the library again after each commit. A macro affects only the crate that calls it:
//! `main.rs`. It reads the files of the repository, because a build does not need the program `git`.

use std::{
    env, fs,
    path::{Path, PathBuf},
};

use proc_macro::TokenStream;

/// `git archive` replaces the content of this file with the commit: see `.gitattributes`.
const ARCHIVED: &str = include_str!("archived.txt");

/// Expands to the hash of the commit, an `Option<&'static str>`. `None` if the sources are neither a clone nor an archive.
#[proc_macro]
pub fn commit(_input: TokenStream) -> TokenStream {
    let package = PathBuf::from(env::var_os("CARGO_MANIFEST_DIR").unwrap_or_default());
    let mut directories = package.ancestors();
    let workspace = directories.find(|directory| directory.join("Cargo.lock").exists());
    let mut inputs = Inputs::default();
    let commit = hash(ARCHIVED).or_else(|| head(workspace?, &mut inputs));

    // Cargo compiles the caller again when an included file changes.
    let paths = inputs.paths.iter().filter_map(|path| path.to_str());
    let includes = paths.map(|path| format!("const _: &[u8] = include_bytes!({path:?});"));
    format!("{{ {} {commit:?} }}", includes.collect::<String>())
        .parse()
        .expect("the text is a valid expression")
}

/// The files on which the result depends.
#[derive(Default)]
struct Inputs {
    paths: Vec<PathBuf>,
}

impl Inputs {
    fn read(&mut self, path: PathBuf) -> Option<String> {
        let content = fs::read(&path).ok()?;
        self.paths.push(path);
        Some(String::from_utf8_lossy(&content).trim().to_owned())
    }
}

/// Returns the commit of a working tree, as described in gitrepository-layout(5).
fn head(tree: &Path, inputs: &mut Inputs) -> Option<String> {
    let own = match inputs.read(tree.join(".git")) {
        Some(link) => tree.join(link.strip_prefix("gitdir: ")?),
        None => tree.join(".git"),
    };
    let head = inputs.read(own.join("HEAD"))?;
    let Some(branch) = head.strip_prefix("ref: ") else {
        return hash(&head);
    };
    let common = own.join(inputs.read(own.join("commondir")).unwrap_or_default());
    if let Some(loose) = inputs.read(common.join(branch)) {
        return hash(&loose);
    }
    // The next commit creates the file of the branch. Cargo cannot watch a missing file, but the reflog changes too.
    inputs.read(own.join("logs/HEAD"));
    let packed = inputs.read(common.join("packed-refs"))?;
    let mut references = packed.lines().filter_map(|line| line.split_once(' '));
    hash(references.find(|(_, name)| *name == branch)?.0)
}

/// Returns the text without surrounding space if it is the hash of a commit.
fn hash(text: &str) -> Option<String> {
    let text = text.trim();
    let is_hash = text.len() >= 40 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
    is_hash.then(|| text.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    const COMMIT: &str = "0123456789abcdef0123456789abcdef01234567";
    const OTHER: &str = "fedcba9876543210fedcba9876543210fedcba98";
    const ON_MAIN: (&str, &str) = (".git/HEAD", "ref: refs/heads/main\n");

    #[test]
    fn commit_is_found_in_each_layout() {
        let packed = format!("# pack-refs\n{OTHER} refs/heads/main2\n{COMMIT} refs/heads/main\n");
        let stale = format!("{OTHER} refs/heads/main\n");
        let loose = (".git/refs/heads/main", COMMIT);
        let linked = [
            (".git", "gitdir: first/worktrees/second\n"),
            ("first/worktrees/second/HEAD", ON_MAIN.1),
            ("first/worktrees/second/commondir", "../..\n"),
            ("first/refs/heads/main", COMMIT),
        ];

        for files in [
            &[(".git/HEAD", COMMIT)][..],
            &[ON_MAIN, loose, (".git/packed-refs", &stale)],
            &[ON_MAIN, (".git/packed-refs", &packed)],
            &linked,
        ] {
            assert_eq!(head_of("found", files), COMMIT, "{files:?}");
        }
    }

    #[test]
    fn sources_without_a_commit_have_none() {
        for files in [&[("Cargo.lock", "")], &[ON_MAIN], &[(".git/HEAD", "\"")]] {
            assert_eq!(head_of("none", files), "", "{files:?}");
        }
    }

    /// Returns the commit of a tree with these files; empty if it has none.
    fn head_of(test: &str, files: &[(&str, &str)]) -> String {
        let tree = env::temp_dir().join(format!("weft-commit-{test}-{}", std::process::id()));
        for (name, content) in files {
            let path = tree.join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, content).unwrap();
        }
        let found = head(&tree, &mut Inputs::default());
        fs::remove_dir_all(tree).unwrap();
        found.unwrap_or_default()
    }
}
