//! Advice for a host on which systemd has Weft's unit.

use std::path::Path;

use weft_core::front_end::FrontEnd;

/// The parts of a remedy that suit only a daemon that is started by hand.
const OF_COMMAND_LINE: [&str; 5] = {
    let FrontEnd {
        advertise,
        join,
        replace,
        ..
    } = FrontEnd::PROGRAM;
    ["weft up", advertise, join, replace, "--token"]
};
const HINT: &str = "on this host, systemd runs the daemon: use `weft init` for `weft up --init`, put other options into /etc/weft.toml, as in `join = [\"HOST\"]`, and run `systemctl restart weft`";

/// Returns whether systemd runs, and has the unit.
pub(super) fn is_installed() -> bool {
    let has_unit = ["/etc", "/lib", "/usr/lib"]
        .iter()
        .any(|base| Path::new(base).join("systemd/system/weft.service").exists());
    has_unit && Path::new("/run/systemd/system").exists()
}

/// Returns the command that applies a verb of `systemctl` to the unit, if it is installed.
pub(super) fn command(verb: &str) -> Option<String> {
    let target = Path::new("/etc/systemd/system/weft.service").read_link();
    let is_masked = target.is_ok_and(|target| target == Path::new("/dev/null"));
    let unmask = if is_masked {
        "systemctl unmask weft && "
    } else {
        ""
    };
    is_installed().then(|| format!("{unmask}systemctl {verb} weft"))
}

/// Adds a line to a text with remedies, which translates options of `weft up` for the service.
pub(super) fn with_hint(text: String) -> String {
    if OF_COMMAND_LINE.iter().any(|part| text.contains(part)) && is_installed() {
        format!("{}\n{HINT}", text.trim_end())
    } else {
        text
    }
}
