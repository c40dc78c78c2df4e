//! Checks of the source tree that neither Cargo nor Clippy can make: order of floors and modules, module documentation and top level.
//!
//! Within a floor, Cargo enforces which package may use which.

use std::{
    fs,
    path::{Path, PathBuf},
};

use weft_core::keys::{self, KeyPlace};

/// The modules of `protocol`, in order. A module uses only modules before it, so there are no cycles.
const PROTOCOL_MODULES: &str =
    "model link wire membership netdb watch paths tables stale fault front_end node";
/// The same for `state` and `core`.
const STATE_MODULES: &str =
    "keys phrases model hosts ipam prevote overlay tables diagnosis policy allocator";
const CORE_MODULES: &str = "overlay services policy diagnosis";
/// The same for `cluster`.
const CLUSTER_MODULES: &str = "error view context calls members changes trust ipam plugin_checks addresses extension feature networks \
    endpoints tables attachments restores allocator_start health without_containers decode cluster leave stream_handlers run";
/// The same for the controller. Only the modules after `Controller` use that type.
const CONTROLLER_MODULES: &str = "dataplane reconciler sandboxes engines routes services policy drivers bench status diagnosis \
    container_network decode Controller operations tests";

/// The folders of `src`. The packages of one use only those of the same and of earlier ones.
const FLOORS: [&str; 4] = ["gossip", "control", "overlay", "program"];

/// The code of the two lower floors that names a container engine, because every member must understand it.
const ENGINE_NAMES_BELOW: [&str; 9] = [
    // Stored and replicated records, and the names of their tables.
    "gossip/protocol/model/",
    "gossip/protocol/tables/",
    "control/store/",
    // The names of interfaces whose address a node does not advertise.
    "gossip/transport/host_address.rs",
    // Labels and options, which any member may have to check as the leader.
    "control/state/keys/",
    "control/state/allocator/",
    "control/state/overlay/mtu.rs",
    "control/contract/",
    // The name of a check in the reports that members exchange.
    "control/state/diagnosis/mod.rs",
];

/// Entries of the top level, apart from dotfiles and the files that `.gitignore` names.
const TOP_LEVEL: [&str; 13] = [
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
    "examples",
    "packaging",
    "src",
];

#[test]
fn modules_of_the_decisions_use_only_modules_before_them() {
    check_order("src/gossip/protocol", PROTOCOL_MODULES);
    check_order("src/control/state", STATE_MODULES);
    check_order("src/overlay/core", CORE_MODULES);
}

#[test]
fn modules_of_the_operations_use_only_modules_before_them() {
    check_order("src/control/cluster", CLUSTER_MODULES);
    check_order("src/overlay/controller", CONTROLLER_MODULES);
}

#[test]
fn packages_use_no_floor_above_their_own() {
    let workspace = include_str!("../Cargo.toml");
    let floor_of = |package: &str| {
        let is_in = |floor| workspace.contains(&format!("\n{package} = {{ path = \"src/{floor}/"));
        FLOORS.into_iter().position(is_in).unwrap()
    };
    let mut upwards = Vec::new();
    for (floor, folder) in FLOORS.iter().enumerate() {
        let mut manifests = files(&format!("src/{folder}"));
        manifests.retain(|path| path.ends_with("Cargo.toml"));
        assert!(!manifests.is_empty(), "{folder}");
        for path in manifests {
            let package = path.parent().unwrap().file_name().unwrap().display();
            let text = fs::read_to_string(&path).unwrap();
            let mut used = Vec::from_iter(text.lines().filter(|line| line.starts_with("weft")));
            used.retain(|line| floor_of(line.split([' ', '.']).next().unwrap()) > floor);
            upwards.extend(used.iter().map(|line| format!("{package}: {line}")));
        }
    }

    // For the released `NodeBuilder::control_socket`.
    assert_eq!(
        upwards,
        ["node: weft-daemon = { workspace = true, optional = true }"]
    );
}

#[test]
fn lower_floors_name_no_container_engine() {
    let mut files = ["src/gossip", "src/control"].map(rust_files).concat();
    let is_allowed = |path: &Path| {
        let path = path
            .strip_prefix(root().join("src"))
            .unwrap()
            .to_str()
            .unwrap();
        path.contains("tests")
            || ENGINE_NAMES_BELOW
                .iter()
                .any(|known| path.starts_with(known))
    };
    files.retain(|path| {
        let text = fs::read_to_string(path).unwrap().to_lowercase();
        let mut code = text
            .lines()
            .filter(|line| !line.trim_start().starts_with("//"));
        let names = ["docker", "podman", "compose", "swarm", "netavark"];
        !is_allowed(path) && code.any(|line| names.iter().any(|name| line.contains(name)))
    });

    assert_eq!(files, Vec::<PathBuf>::new());
}

#[test]
fn decisions_have_the_lints_against_io() {
    let lints = include_str!("control/state/.clippy.toml");

    assert_eq!(include_str!("overlay/core/.clippy.toml"), lints);
}

#[test]
fn labels_and_options_are_declared_in_one_table() {
    let mut files = rust_files("src");
    files.retain(|path| {
        !path.starts_with(root().join("src/control/state/keys")) && !path.ends_with("store/file.rs")
    });
    files.retain(|path| {
        let text = fs::read_to_string(path).unwrap();
        let declares = ["&str = \"", "label="].map(|before| format!("{before}weft."));
        declares.iter().any(|start| text.contains(start))
    });
    assert_eq!(
        files,
        Vec::<PathBuf>::new(),
        "declare the key in src/control/state/keys"
    );
}

#[test]
fn labels_of_the_compose_cluster_cause_no_warning() {
    let file = include_str!("../docker-compose.yml");
    let lists = file
        .lines()
        .filter_map(|line| line.trim().strip_prefix("labels: ["));
    let labels = Vec::from_iter(lists.flat_map(|list| list.trim_end_matches(']').split(", ")));

    assert!(labels.contains(&keys::COMPOSE_NODE));
    for label in labels {
        assert_eq!(keys::check(KeyPlace::ContainerLabel, label, ""), Ok(()));
        assert!(!keys::needs_network(label), "{label}");
    }
}

#[test]
fn each_deliberate_defect_is_activated_by_a_test() {
    let read = |folder| String::from_iter(rust_files(folder).iter().flat_map(fs::read_to_string));
    let tests = read("cluster-tests/tests") + &read("cluster-tests/simulation/tests");
    let (_, variants) = include_str!("gossip/protocol/model/mutation.rs")
        .split_once("pub enum Mutation {")
        .unwrap();
    let variants = variants.split('}').next().unwrap().lines().map(str::trim);
    let mutations = variants.filter(|line| !line.is_empty() && !line.starts_with("///"));
    let mut defects =
        Vec::from_iter(mutations.map(|line| format!("Mutation::{}", line.trim_end_matches(','))));
    let sources = read("src");
    let listed = sources.split("is_active(\"").skip(1);
    defects.extend(listed.filter_map(|rest| Some(rest.split_once('"')?.0.to_owned())));
    assert!(defects.len() > 20, "{defects:?}");

    defects.retain(|defect| !tests.contains(defect));

    assert_eq!(defects, [""; 0]);
}

#[test]
fn each_folder_of_src_is_a_package_of_the_map() {
    let map = include_str!("lib.rs");
    let entries = FLOORS.map(|floor| fs::read_dir(root().join("src").join(floor)).unwrap());
    let paths = entries
        .into_iter()
        .flatten()
        .map(|entry| entry.unwrap().path());

    for folder in paths.filter(|path| path.is_dir()) {
        let name = folder.file_name().unwrap().to_str().unwrap();
        assert!(folder.join("Cargo.toml").is_file(), "{name} is no package");
        assert!(map.contains(&format!("`{name}`")), "lib.rs lacks {name}");
    }
}

#[test]
fn files_begin_with_their_purpose() {
    let mut faults = Vec::new();
    for path in ["src", "cluster-tests", "benches", "examples"]
        .map(rust_files)
        .concat()
    {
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
fn readme_and_crates_show_the_example_that_the_gate_runs() {
    let read = |path| fs::read_to_string(root().join(path)).unwrap();
    let file = read("examples/workers.rs");
    let (_header, example) = file.split_once("\n\n").unwrap();

    for page in ["README.md", "src/lib.rs", "src/gossip/front/lib.rs"] {
        let text = read(page)
            .replace("//! ", "")
            .replace("//!", "")
            .replace("weft::node", "weft_gossip");
        assert!(text.contains(example), "{page}");
    }
}

fn check_order(package: &str, order: &str) {
    let position = |name: &str| order.split_whitespace().position(|module| module == name);
    let folder = root().join(package);
    // An item that `lib.rs` imports belongs to its module.
    let of_library = paths(&fs::read_to_string(folder.join("lib.rs")).unwrap());
    let module_of = |name: &String| {
        let mut imports = of_library.iter().filter(|path| path.last() == Some(name));
        position(name).or_else(|| {
            imports.find_map(|path| position(path.iter().find(|part| *part != "self")?))
        })
    };
    let mut faults = Vec::new();
    for file in rust_files(package) {
        let relative = file.strip_prefix(&folder).unwrap().with_extension("");
        let own: Vec<_> = relative
            .iter()
            .filter(|part| *part != "mod" && *part != "lib")
            .collect();
        let Some(module) = own.first() else {
            continue;
        };
        let at = position(module.to_str().unwrap());
        assert!(at.is_some(), "{} has no place in the order", file.display());
        // A re-export only keeps a former path.
        let text = fs::read_to_string(&file)
            .unwrap()
            .replace("pub use crate::", "");
        for path in paths(&text) {
            let levels = path.iter().take_while(|part| *part == "super").count();
            let top = if path[0] == "crate" {
                path.get(1)
            } else {
                path.get(levels).filter(|_| levels >= own.len())
            };
            if top.and_then(module_of) > at {
                faults.push(format!("{}: uses {}", file.display(), path.join("::")));
            }
        }
    }
    assert!(faults.is_empty(), "{}", faults.join("\n"));
}

/// Returns the paths in formatted code, also those in groups such as `a::{b, c::d}`.
fn paths(text: &str) -> Vec<Vec<String>> {
    let lines = text
        .lines()
        .filter(|line| !line.trim_start().starts_with("//"));
    let mut groups: Vec<String> = Vec::new();
    let mut word = String::new();
    let mut found = Vec::new();
    for character in lines.flat_map(|line| line.chars().chain([' '])) {
        if is_word(character) || character == ':' {
            word.push(character);
            continue;
        }
        if character == '{' && word.ends_with("::") {
            groups.push(word.clone());
        } else if !word.is_empty() {
            found.push(
                (groups.concat() + &word)
                    .split("::")
                    .map(str::to_owned)
                    .collect(),
            );
        }
        if character == '}' {
            groups.pop();
        }
        word.clear();
    }
    found
}

fn is_word(character: char) -> bool {
    character == '_' || character.is_alphanumeric()
}

pub(crate) fn root() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR"))
}

fn rust_files(folder: &str) -> Vec<PathBuf> {
    let mut found = files(folder);
    found.retain(|path| path.extension().is_some_and(|extension| extension == "rs"));
    assert!(!found.is_empty(), "no Rust file in {folder}");
    found
}

/// Returns every file in a folder of the repository, without build results.
pub(crate) fn files(folder: &str) -> Vec<PathBuf> {
    fn collect(folder: &Path, found: &mut Vec<PathBuf>) {
        for entry in fs::read_dir(folder).unwrap() {
            let path = entry.unwrap().path();
            if !path.is_dir() {
                found.push(path);
            } else if !path.ends_with("target") && !path.ends_with("__pycache__") {
                collect(&path, found);
            }
        }
    }
    let mut found = Vec::new();
    collect(&root().join(folder), &mut found);
    found
}
