//! Advice for a host on which systemd has Weft's unit.

use std::path::Path;

/// The parts of a remedy that suit only a daemon that is started by hand.
const OF_COMMAND_LINE: [&str; 4] = ["weft up", "--advertise", "--join", "--token"];
const HINT: &str = "on this host, systemd runs the daemon: use `weft init` for `weft up --init`, put other options into /etc/weft.toml, as in `join = [\"HOST\"]`, and run `systemctl restart weft`";

/// Returns whether systemd runs, and has the unit.
pub(super) fn is_installed() -> bool {
    let has_unit = ["/etc", "/lib", "/usr/lib"]
        .iter()
        .any(|base| Path::new(base).join("systemd/system/weft.service").exists());
    has_unit && Path::new("/run/systemd/system").exists()
}

/// Adds a line to a text with remedies, which translates options of `weft up` for the service.
pub(super) fn with_hint(text: String) -> String {
    if OF_COMMAND_LINE.iter().any(|part| text.contains(part)) && is_installed() {
        format!("{}\n{HINT}", text.trim_end())
    } else {
        text
    }
}
