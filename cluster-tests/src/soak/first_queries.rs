//! The queries that each container sends with its first instruction, at every start.

use std::fs;

use anyhow::{Context, ensure};

use super::{
    model::{AGENT, SERVICES},
    operation::{ALIASES, NAMES},
};
use crate::cluster::Answers;

/// The file with the answers. The engine empties this directory at each start of a container.
const FILE: &str = "/dev/shm/first";

/// Returns shell commands that query all short names at the same time, each with one packet, in the background.
pub(super) fn script() -> String {
    let services = SERVICES.map(|(service, _)| service);
    let names = [&[AGENT][..], &NAMES, &ALIASES, &services]
        .concat()
        .join(" ");
    format!(
        "(for name in {names}; do echo $name $(nslookup -type=a -retry=1 -timeout=10 $name. 2>&1) & done
          wait; busybox mv {FILE}.new {FILE}) >> {FILE}.new &"
    )
}

/// Returns the answers that the container with this process has received.
pub(super) fn answers(pid: u32) -> anyhow::Result<Answers> {
    let text = fs::read_to_string(format!("/proc/{pid}/root{FILE}"));
    let mut answers = Answers::new();
    for line in text.context("the queries have not ended")?.lines() {
        let (name, output) = line.split_once(' ').context("invalid line")?;
        // The address before the first name is the server's.
        let words = output.split(' ').skip_while(|word| *word != "Name:");
        let found = words.filter_map(|word| word.parse().ok());
        ensure!(
            output.contains("Address:"),
            "no answer for {name}: {output}"
        );
        answers.insert(name.to_owned(), Some(found.collect()));
    }
    Ok(answers)
}
