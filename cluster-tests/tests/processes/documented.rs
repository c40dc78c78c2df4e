//! Commands that need no cluster print what the manual states.

use std::process::Command;

use anyhow::{Context, ensure};
use cluster_tests::cluster::run;

use crate::WEFT;

#[test]
fn sim_prints_the_documented_output() -> anyhow::Result<()> {
    let page = include_str!("../../../docs/reference/performance.md");
    let example = page.split("```sh\nweft sim ").nth(1);
    let example = example.context("the page has no example")?;
    let options = example.lines().next().unwrap_or_default();
    let documented = example.split("```text\n").nth(1);
    let documented = documented.and_then(|rest| rest.split("```").next());

    let ran = Command::new(WEFT)
        .arg("sim")
        .args(options.split(' '))
        .env_clear()
        .output()?;

    ensure!(ran.status.success(), "{ran:?}");
    let printed = String::from_utf8(ran.stdout)?;
    ensure!(
        documented == Some(printed.as_str()),
        "docs/reference/performance.md must show this output:\n{printed}"
    );
    Ok(())
}

#[tokio::test]
async fn deprecated_docker_setup_works_and_warns_except_with_json() -> anyhow::Result<()> {
    let place = tempfile::tempdir()?;
    let setup = "docker setup --dns 192.0.2.1 --second 192.0.2.53 --yes --file";

    for (file, is_json) in [("text.json", false), ("json.json", true)] {
        let file = place.path().join(file);
        let mut command = Command::new(WEFT);
        command.args(setup.split(' ')).arg(&file);
        command.args(is_json.then_some("--json"));
        let ran = run(command.into(), b"").await?;

        ran.done()?;
        ensure!(std::fs::read_to_string(&file)?.contains("192.0.2.1"));
        ensure!(ran.stderr.contains("is deprecated") != is_json, "{ran:?}");
    }
    Ok(())
}

#[test]
fn tutorial_quotes_the_example_driver() {
    let page = include_str!("../../../docs/guides/driver-tutorial.md");
    let driver = include_str!("../../../docs/examples/drivers/routed.py");
    let unindented = driver.replace("\n    ", "\n");

    for rest in page.split("```python\n").skip(1) {
        let block = rest.split("```").next().unwrap_or_default();
        assert!(unindented.contains(block), "routed.py lacks:\n{block}");
    }
}
