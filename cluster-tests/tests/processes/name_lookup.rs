//! The program never loads NSS modules. `cluster-tests/static/name-lookup` tests the static program with real ones.

use crate::WEFT;

/// Functions of the C library that load NSS modules. Each may also have the suffix `_r`.
const NSS_FUNCTIONS: [&str; 16] = [
    "getaddrinfo",
    "getgrent",
    "getgrgid",
    "getgrnam",
    "getgrouplist",
    "gethostbyaddr",
    "gethostbyname",
    "gethostbyname2",
    "getlogin",
    "getnameinfo",
    "getprotobyname",
    "getpwent",
    "getpwnam",
    "getpwuid",
    "getservbyname",
    "initgroups",
];

/// The linker keeps only reachable code. So this finds what Clippy cannot: calls in dependencies, and a text that is passed to
/// `connect` or `bind`.
#[test]
fn program_imports_no_function_that_loads_nss_modules() {
    let program = std::fs::read(WEFT).unwrap();

    // The names of symbols are separated by zero bytes.
    let names = program.split(|byte| *byte == 0);
    let names = names.filter(|name| (8..20).contains(&name.len()));
    let names: Vec<&str> = names.filter_map(|name| str::from_utf8(name).ok()).collect();

    assert!(names.contains(&"getsockname"), "no imports were found");
    let is_nss = |name: &&str| NSS_FUNCTIONS.contains(&name.trim_end_matches("_r"));
    let imported: Vec<&str> = names.into_iter().filter(is_nss).collect();
    assert_eq!(imported, [""; 0], "use `weft_lookup`");
}
