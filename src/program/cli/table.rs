//! `weft table`.

use std::{collections::BTreeSet, io::Read};

use serde::Serialize;
use tokio::time::Instant;
use weft_api::{
    client::Client,
    http::types::{
        Blob, Change, ChangeKind, Encoding, Entry, PutEntries, PutEntry, PutMode, SyncState, Table,
        WatchEvent, WatchQuery,
    },
};
use weft_core::model::{NodeId, TableName, Value};
use weft_transport::clock;

use super::{
    args::{ReplicationArgs, TableCommand, TableKey},
    error::CliError,
    network::check_replicated,
    output::{Listing, Output, Tone},
    status::NodeNames,
    transitions::show_time,
};

/// Maximum length of a value in a table, in characters.
const SHOWN_MAX: usize = 60;

/// A line of `weft table watch --json`.
#[derive(Serialize)]
struct ReceivedEvent {
    #[serde(flatten)]
    event: WatchEvent,
    /// When this command received a change.
    #[serde(skip_serializing_if = "Option::is_none")]
    received_ms: Option<u64>,
}

pub(super) async fn run(
    client: &Client,
    output: Output,
    command: TableCommand,
) -> Result<(), CliError> {
    match command {
        TableCommand::Ls {
            network,
            table: None,
            ..
        } => {
            let tables = client.tables(&network).await?;
            output.answer(&tables, |tables| show_tables(tables))?;
        }
        TableCommand::Ls {
            network,
            table: Some(table),
            prefix,
            after,
            limit,
            base64,
        } => {
            let prefix = parse(&prefix.unwrap_or_default(), encoding(base64))?;
            let after = parse(&after.unwrap_or_default(), encoding(base64))?;
            let entries = client
                .entries_page(&network, &table, &prefix, &after, limit.map(usize::from))
                .await?;
            let names = names(client, output).await?;
            output.answer(&entries, |entries| show_entries(entries, &names))?;
        }
        TableCommand::Get(at) => {
            let entry = client.entry(&at.network, &at.table, &at.key()?).await?;
            write_value(&entry, output, at.base64)?;
        }
        TableCommand::Put {
            at,
            value,
            create,
            update,
            claim,
            ttl,
            endpoint,
            wait,
        } => {
            let mode = match (create, update) {
                (true, _) => PutMode::Create,
                (false, true) => PutMode::Update,
                (false, false) => PutMode::Upsert,
            };
            let value = read_value(&value, at.encoding())?;
            let began = Instant::now();
            if ttl.is_none() && endpoint.is_none() && !claim {
                client
                    .put_with(
                        &at.network,
                        &at.table,
                        &at.key()?,
                        &PutEntry { value, mode },
                    )
                    .await?;
            } else {
                let mut request = PutEntries::new([(at.key()?, value)]);
                request.mode = mode;
                request.ttl_ms = ttl.map(|ttl| u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX));
                request.endpoint = endpoint;
                request.claim = claim;
                client.put_all(&at.network, &at.table, &request).await?;
            }
            return confirm(client, output, (&at, "put"), wait, began).await;
        }
        TableCommand::Rm { at, wait } => {
            let began = Instant::now();
            client.remove(&at.network, &at.table, &at.key()?).await?;
            return confirm(client, output, (&at, "removed"), wait, began).await;
        }
        TableCommand::Watch {
            network,
            table,
            prefix,
            base64,
            from,
        } => {
            let table = table.as_deref().map(TableName::new).transpose();
            let query = WatchQuery {
                network,
                table: table.map_err(|error| CliError::Usage(error.to_string()))?,
                prefix,
                encoding: encoding(base64),
                from,
            };
            watch(client, output, &query).await?;
        }
    }
    Ok(())
}

impl TableKey {
    fn encoding(&self) -> Encoding {
        encoding(self.base64)
    }

    fn key(&self) -> Result<Blob, CliError> {
        parse(&self.key, self.encoding())
    }

    fn done(&self, what: &str) -> Result<serde_json::Value, CliError> {
        let key = self.key()?;
        Ok(serde_json::json!({ what: key, "network": self.network, "table": self.table }))
    }
}

fn encoding(base64: bool) -> Encoding {
    if base64 {
        Encoding::Base64
    } else {
        Encoding::Utf8
    }
}

/// Prints that a change is made. With `--wait`, waits until all live members have applied it, and prints their number and the
/// time since `began`.
async fn confirm(
    client: &Client,
    output: Output,
    (at, what): (&TableKey, &str),
    wait: ReplicationArgs,
    began: Instant,
) -> Result<(), CliError> {
    let (mut done, text) = (at.done(what)?, format!("{} {what}", at.key));
    let Some(limit) = wait.all.limit() else {
        return Ok(output.answer(&done, |_| text)?);
    };
    output.print_line(&text)?;
    let waited = client
        .applied_on_at_least(&at.network, limit, wait.min_nodes)
        .await;
    let millis = began.elapsed().as_micros() as f64 / 1e3;
    let confirmed = waited.as_ref().ok().and_then(|waited| waited.confirmed);
    if output.is_json() {
        (done["confirmed"], done["took_ms"]) = (confirmed.into(), millis.into());
        output.answer(&done, |_| String::new())?;
    }
    check_replicated(Some(&waited?.applied), limit)?;
    Ok(output.print_line(&match confirmed {
        None => format!("confirmed after {millis:.1} ms"),
        Some(0) => "no other live node has this network".to_owned(),
        Some(1) => format!("confirmed by 1 other node after {millis:.1} ms"),
        Some(nodes) => format!("confirmed by {nodes} other nodes after {millis:.1} ms"),
    })?)
}

fn parse(text: &str, encoding: Encoding) -> Result<Blob, CliError> {
    Blob::parse(text, encoding).map_err(|error| CliError::Usage(format!("{text:?} is {error}")))
}

/// Parses the value of an argument; `-` reads it from standard input, unchanged.
fn read_value(text: &str, encoding: Encoding) -> Result<Blob, CliError> {
    if text != "-" {
        return parse(text, encoding);
    }
    let one_too_many = Value::LEN_MAX as u64 + 1;
    let mut bytes = Vec::new();
    std::io::stdin()
        .take(one_too_many)
        .read_to_end(&mut bytes)
        .map_err(|error| CliError::Usage(format!("cannot read standard input: {error}")))?;
    let value = Value::new(bytes).map_err(|error| CliError::Usage(error.to_string()))?;
    Ok(Blob(value.into_bytes()))
}

fn write_value(entry: &Entry, output: Output, base64: bool) -> std::io::Result<()> {
    if output.is_json() {
        output.answer(entry, |_| String::new())
    } else if base64 {
        output.bytes((entry.value.to_base64() + "\n").as_bytes())
    } else {
        output.bytes(&entry.value.0)
    }
}

async fn watch(client: &Client, output: Output, query: &WatchQuery) -> Result<(), CliError> {
    let mut node_names = names(client, output).await?;
    let mut looked_up = BTreeSet::new();
    let mut watch = client.watch(query).await?;
    while let Some(event) = watch.next().await {
        let event = event?;
        let received_ms = clock::wall().0;
        if let WatchEvent::Entry(Entry { owner, .. }) | WatchEvent::Change(Change { owner, .. }) =
            &event
            && !node_names.contains(*owner)
            && looked_up.insert(*owner)
        {
            node_names = names(client, output).await?;
        }
        let suffix = match &event {
            WatchEvent::Change(change) => show_times(change, received_ms),
            WatchEvent::State { sync: Some(_), .. } if !output.is_json() => {
                let members = client.status().await?.members;
                match members.alive + members.suspect {
                    1 => "  1 live node".to_owned(),
                    nodes => format!("  {nodes} live nodes"),
                }
            }
            WatchEvent::Entry(_)
            | WatchEvent::Synced { .. }
            | WatchEvent::State { .. }
            | WatchEvent::Lagged => String::new(),
        };
        let received = ReceivedEvent {
            received_ms: matches!(event, WatchEvent::Change(_)).then_some(received_ms),
            event,
        };
        output.each(&received, |received| match suffix.is_empty() {
            true => show_event(&received.event, &node_names),
            false => show_event(&received.event, &node_names) + &Tone::Faint.paint(&suffix),
        })?;
    }
    Err(anyhow::anyhow!("the daemon ended the watch").into())
}

async fn names(client: &Client, output: Output) -> Result<NodeNames, CliError> {
    if output.is_json() {
        return Ok(NodeNames::default());
    }
    Ok(NodeNames::of(&client.members().await?))
}

fn show_tables(tables: &[Table]) -> String {
    let mut listing = Listing::new(&["TABLE", "ENTRIES"]);
    for table in tables {
        listing.row(
            Tone::Plain,
            vec![table.name.to_string(), table.entries.to_string()],
        );
    }
    listing.render()
}

fn show_entries(entries: &[Entry], names: &NodeNames) -> String {
    let mut listing = Listing::new(&["KEY", "VALUE", "OWNER"]);
    for entry in entries {
        listing.row(
            Tone::Plain,
            vec![
                show(&entry.key),
                show(&entry.value),
                owner(entry.owner, entry.ours, names),
            ],
        );
    }
    listing.render()
}

fn show_event(event: &WatchEvent, names: &NodeNames) -> String {
    match event {
        WatchEvent::Entry(entry) => Tone::Faint.paint(&format!(
            "{:<10} {} {} = {}  ({})",
            "there",
            entry.table,
            show(&entry.key),
            show(&entry.value),
            owner(entry.owner, entry.ours, names)
        )),
        WatchEvent::Synced { revision } => {
            Tone::Faint.paint(&format!("-- changes after revision {revision}: --"))
        }
        WatchEvent::State { sync, .. } => show_state(*sync),
        WatchEvent::Change(change) => show_change(change, names),
        WatchEvent::Lagged => Tone::Bad.paint("-- changes were missed; current entries: --"),
    }
}

fn show_change(change: &Change, names: &NodeNames) -> String {
    let tone = match change.kind {
        ChangeKind::Created => Tone::Good,
        ChangeKind::Updated => Tone::Plain,
        ChangeKind::Removed
        | ChangeKind::OwnerLeft
        | ChangeKind::OwnerDown
        | ChangeKind::Detached => Tone::Bad,
    };
    let value = match &change.value {
        Some(value) => format!(" = {}", show(value)),
        None => String::new(),
    };
    let kind = format!("{:<10}", change.kind.as_str());
    format!(
        "{} {} {}{value}  ({})",
        tone.paint(&kind),
        change.table,
        show(&change.key),
        owner(change.owner, change.ours, names)
    )
}

/// Returns the time at which a change was received, and for a new value of another node its age by the two wall clocks.
fn show_times(change: &Change, received_ms: u64) -> String {
    let age = received_ms.checked_sub(change.written_ms);
    let age = age.filter(|_| change.value.is_some() && !change.ours && change.written_ms > 0);
    let age = age.map_or_else(String::new, |age| format!(", {age} ms after the write"));
    format!("  {}{age}", show_time(received_ms))
}

/// Returns the owner's name, with `*` for this node.
fn owner(owner: NodeId, ours: bool, names: &NodeNames) -> String {
    let here = if ours { " *" } else { "" };
    format!("{}{here}", names.show(owner))
}

fn show_state(state: Option<SyncState>) -> String {
    match state {
        Some(SyncState::Synced) => Tone::Faint.paint("-- synced: the list is complete --"),
        Some(SyncState::Syncing) => Tone::Warning.paint("-- syncing: entries may be missing --"),
        Some(SyncState::Degraded) => {
            Tone::Bad.paint("-- degraded: a member does not answer, entries may be missing --")
        }
        None => Tone::Bad.paint("-- this node is not attached to the network --"),
    }
}

/// Returns text unchanged and other bytes in base64, on one line of limited length.
fn show(blob: &Blob) -> String {
    let text = match blob.as_text() {
        Some(text) => text.replace(['\n', '\t'], " "),
        None => format!("base64:{}", blob.to_base64()),
    };
    match text.char_indices().nth(SHOWN_MAX) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text,
    }
}

#[cfg(test)]
mod tests {
    use weft_core::model::NetworkId;

    use super::*;

    #[test]
    fn long_or_binary_value_is_shown_on_one_short_line() {
        assert_eq!(show(&Blob::from("a\nb")), "a b");
        assert_eq!(show(&Blob(vec![0, 1].into())), "base64:AAE=");
        assert_eq!(
            show(&Blob::from("ü".repeat(100).as_str())).chars().count(),
            61
        );
    }

    #[test]
    fn own_entries_are_marked_and_binary_keys_are_shown_in_base64() {
        let entry = |key: Blob, ours| Entry {
            network: NetworkId(1),
            table: TableName::new("t").unwrap(),
            key,
            value: "v".into(),
            owner: NodeId(3),
            written_ms: 0,
            ours,
        };
        let entries = [
            entry("k".into(), true),
            entry(Blob(vec![255].into()), false),
        ];

        let shown = show_entries(&entries, &NodeNames::default());

        insta::assert_snapshot!(anstream::adapter::strip_str(&shown).to_string(), @r"
        KEY          VALUE  OWNER
        k            v      0000000000000003 *
        base64:/w==  v      0000000000000003
        ");
    }

    #[test]
    fn change_is_one_line_with_its_kind_and_key() {
        let change = Change {
            revision: 7,
            kind: ChangeKind::OwnerDown,
            network: NetworkId(1),
            table: TableName::new("services").unwrap(),
            key: "web".into(),
            value: None,
            previous: Some("10.0.0.7:80".into()),
            owner: NodeId(3),
            written_ms: 0,
            ours: false,
        };

        let shown = show_event(&WatchEvent::Change(change), &NodeNames::default());

        assert_eq!(
            anstream::adapter::strip_str(&shown).to_string(),
            "owner_down services web  (0000000000000003)"
        );
    }
}
