//! `weft cluster authority` and `weft cluster rotate-ca`.

use std::time::Duration;

use weft_api::{client::Client, http::authority::Authority};
use weft_core::model::Name;

use crate::{error::CliError, output::Output, status::show_duration};

pub(super) async fn show(client: &Client, output: Output) -> Result<(), CliError> {
    output.answer(&client.authority().await?, describe)?;
    Ok(())
}

pub(super) async fn rotate(client: &Client, output: Output, now: bool) -> Result<(), CliError> {
    output.answer(&client.authority_rotate(now).await?, |authority| {
        let description = describe(authority);
        if authority.next.is_none() {
            format!(
                "{description}\njoin tokens contain its fingerprint: `weft token` shows the new one"
            )
        } else {
            description
        }
    })?;
    Ok(())
}

fn describe(authority: &Authority) -> String {
    let short = |digest: &str| digest.chars().take(16).collect::<String>();
    let signs = short(&authority.signs);
    let names: Vec<&str> = authority.waits_for.iter().map(Name::as_str).collect();
    let waits_for = match names.as_slice() {
        [] => "all members".to_owned(),
        names => names.join(", "),
    };
    if let Some(next) = &authority.next {
        return format!(
            "CA {signs} active; {} replaces it once these members trust it: {waits_for}",
            short(next)
        );
    }
    match &authority.former {
        None => format!("CA {signs} active; no rotation in progress"),
        Some(former) => {
            let since = Duration::from_millis(authority.former_for_ms.unwrap_or_default());
            format!(
                "CA {signs} active; the previous CA {}, replaced {} ago, stays trusted until these members have new certificates: {waits_for}",
                short(former),
                show_duration(since)
            )
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_step_of_a_rotation_is_one_line_with_the_pending_members() {
        let settled = Authority {
            signs: "ab".repeat(32),
            next: None,
            former: None,
            former_for_ms: None,
            waits_for: Vec::new(),
        };
        let announced = Authority {
            next: Some("cd".repeat(32)),
            waits_for: vec![Name::new("n3").unwrap()],
            ..settled.clone()
        };
        let promoted = Authority {
            former: Some("ef".repeat(32)),
            former_for_ms: Some(3_000),
            waits_for: announced.waits_for.clone(),
            ..settled.clone()
        };

        let lines = [settled, announced, promoted].map(|authority| describe(&authority));

        assert_eq!(
            lines,
            [
                "CA abababababababab active; no rotation in progress",
                "CA abababababababab active; cdcdcdcdcdcdcdcd replaces it once these members trust it: n3",
                "CA abababababababab active; the previous CA efefefefefefefef, replaced 3 s ago, stays trusted until these members have new certificates: n3",
            ]
        );
    }
}
