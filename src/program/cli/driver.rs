//! `weft driver ls` and `weft driver inspect`.

use weft_api::{
    client::Client,
    http::types::{Driver, Scope},
};
use weft_core::model::{Name, driver_name};

use super::{
    error::CliError,
    output::{Listing, Output, Tone},
};

pub(super) async fn list(client: &Client, output: Output) -> Result<(), CliError> {
    Ok(output.answer(&client.drivers().await?, |drivers| show(drivers))?)
}

pub(super) async fn inspect(client: &Client, output: Output, driver: &str) -> Result<(), CliError> {
    Ok(output.answer(&client.driver(driver).await?, |drivers| {
        show_detail(drivers)
    })?)
}

fn show(drivers: &[Driver]) -> String {
    let mut listing = Listing::new(&[
        "NAME",
        "KIND",
        "ORIGIN",
        "STATE",
        "SCOPE",
        "CAPABILITY",
        "NETWORKS",
    ]);
    for driver in drivers {
        let networks: Vec<&str> = driver.networks.iter().map(Name::as_str).collect();
        let origin = driver.address.as_deref().unwrap_or("built-in");
        let (tone, state) = match (&driver.problem, driver.alive) {
            (Some(problem), _) => (Tone::Bad, format!("broken: {problem}")),
            (None, false) => (Tone::Bad, "restarting".to_owned()),
            (None, true) => (Tone::Plain, "ready".to_owned()),
        };
        listing.row(
            tone,
            vec![
                driver_name::text(&driver.name).into_owned(),
                driver.kind.as_str().to_owned(),
                origin.to_owned(),
                state,
                driver.data_scope.map_or("-", Scope::as_str).to_owned(),
                capability(driver),
                comma_separated(&networks),
            ],
        );
    }
    listing.render()
}

fn capability(driver: &Driver) -> String {
    match driver.connectivity_scope {
        Some(scope) => format!("connects {}", scope.as_str()),
        None => comma_separated(&driver.needs),
    }
}

fn comma_separated(words: &[impl AsRef<str>]) -> String {
    let words: Vec<&str> = words.iter().map(AsRef::as_ref).collect();
    match words[..] {
        [] => "-".to_owned(),
        _ => words.join(","),
    }
}

fn show_detail(drivers: &[Driver]) -> String {
    let mut shown = show(drivers);
    for driver in drivers.iter().filter(|driver| !driver.state.is_null()) {
        let state = serde_json::to_string_pretty(&driver.state)
            .expect("a JSON value can be written as JSON");
        let heading = format!("\n{} driver:", driver.kind.as_str());
        shown.push_str(&format!("{}\n{state}\n", Tone::Heading.paint(&heading)));
    }
    shown
}

#[cfg(test)]
mod tests {
    use weft_api::http::types::DriverKind;

    use super::*;

    #[test]
    fn driver_list_shows_all_kinds_with_origin_scope_capability_and_networks() {
        let driver = |name: &str, kind, networks: &[&str]| Driver {
            name: Name::new(name).unwrap(),
            kind,
            built_in: true,
            address: None,
            alive: true,
            problem: None,
            data_scope: Some(Scope::Global),
            connectivity_scope: None,
            needs: Vec::new(),
            networks: networks
                .iter()
                .map(|name| Name::new(name).unwrap())
                .collect(),
            state: serde_json::Value::Null,
        };
        let wire = driver("wire", DriverKind::Network, &[]);
        let pools = driver("pools", DriverKind::Ipam, &["app"]);
        let drivers = [
            Driver {
                connectivity_scope: Some(Scope::Global),
                ..driver("overlay", DriverKind::Network, &["app", "db"])
            },
            Driver {
                address: Some("unix:///p/wire.sock".to_owned()),
                alive: false,
                connectivity_scope: Some(Scope::Local),
                ..wire
            },
            Driver {
                data_scope: None,
                needs: vec!["mac".to_owned(), "replay".to_owned()],
                ..pools
            },
            driver("null", DriverKind::Allocator, &[]),
        ];

        let shown = show(&drivers);

        insta::assert_snapshot!(anstream::adapter::strip_str(&shown).to_string(), @r"
        NAME     KIND       ORIGIN               STATE       SCOPE   CAPABILITY       NETWORKS
        overlay  network    built-in             ready       global  connects global  app,db
        wire     network    unix:///p/wire.sock  restarting  global  connects local   -
        pools    ipam       built-in             ready       -       mac,replay       app
        null     allocator  built-in             ready       global  -                -
        ");
    }
}
