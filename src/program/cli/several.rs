//! Commands that accept several objects, and shortened ids.

use serde::Serialize;
use weft_api::{
    client::ClientError,
    http::{
        Exit,
        types::{Code, Failure},
    },
};

use super::{
    error::CliError,
    output::{Output, print_error},
};

/// Least number of digits of a shortened id.
const ID_DIGITS_MIN: usize = 4;

/// Runs a command for each name, also after one has failed. The exit code is that of the last failure.
pub(super) async fn for_each(
    output: Output,
    names: Vec<String>,
    command: impl AsyncFn(&str) -> Result<(), CliError>,
) -> Result<(), CliError> {
    let mut outcome = Ok(());
    for name in names {
        match command(&name).await {
            Ok(()) => {}
            Err(error @ CliError::Client(ClientError::NoDaemon { .. })) => return Err(error),
            Err(error) => {
                error
                    .report(output.is_json())
                    .iter()
                    .for_each(|report| print_error(report));
                outcome = Err(CliError::Reported(error.exit()));
            }
        }
    }
    outcome
}

/// Prints the ids of objects, one per line, for `--quiet`.
pub(super) fn print_ids(
    output: Output,
    ids: Vec<impl Serialize + ToString>,
) -> Result<(), CliError> {
    if output.is_json() {
        return Ok(output.answer(&ids, |_| String::new())?);
    }
    Ok(ids
        .iter()
        .try_for_each(|id| output.print_line(&id.to_string()))?)
}

/// Sends a request with a name or id. If there is no such object, repeats it with the only id that begins with these digits.
pub(super) async fn with_full_id<T>(
    given: &str,
    request: impl AsyncFn(&str) -> Result<T, ClientError>,
    ids: impl AsyncFnOnce() -> Result<Vec<String>, ClientError>,
) -> Result<T, ClientError> {
    let first = request(given).await;
    let is_unknown = matches!(&first, Err(ClientError::Refused(failure)) if failure.code.exit() == Exit::NotFound);
    if !is_unknown
        || given.len() < ID_DIGITS_MIN
        || !given.bytes().all(|byte| byte.is_ascii_hexdigit())
    {
        return first;
    }
    let mut ids = ids().await?;
    ids.retain(|id| id.starts_with(given) && id != given);
    match &ids[..] {
        [] => first,
        [id] => request(id).await,
        _ => Err(Failure::new(
            Code::Invalid,
            format!("several ids begin with {given}: use more digits"),
        )
        .into()),
    }
}
