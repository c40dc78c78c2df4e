//! URIs of the control API.

use std::time::Duration;

use crate::http::{
    diagnosis::TraceQuery,
    types::{Blob, Encoding, JoinQuery, KeyQuery, WatchQuery},
};

pub(super) fn network_uri(network: &str, rest: &str) -> String {
    let mut uri = String::from("/v1/networks/");
    escape(network, &mut uri);
    uri.push_str(rest);
    uri
}

pub(super) fn driver_uri(driver: &str) -> String {
    let mut uri = String::from("/v1/drivers/");
    escape(driver, &mut uri);
    uri
}

pub(super) fn plugin_uri(plugin: &str) -> String {
    let mut uri = String::from("/v1/plugins/");
    escape(plugin, &mut uri);
    uri
}

pub(super) fn endpoint_uri(network: &str, endpoint: &str, rest: &str) -> String {
    let mut uri = network_uri(network, "/endpoints/");
    escape(endpoint, &mut uri);
    uri.push_str(rest);
    uri
}

pub(super) fn service_uri(network: &str, service: &str) -> String {
    let mut uri = network_uri(network, "/services/");
    escape(service, &mut uri);
    uri
}

pub(super) fn member_uri(member: &str) -> String {
    let mut uri = String::from("/v1/members/");
    escape(member, &mut uri);
    uri
}

pub(super) fn member_removal_uri(member: &str, keep_token: bool, is_powered_off: bool) -> String {
    let kept = keep_token.then_some("true");
    let off = is_powered_off.then_some("true");
    with_query(
        member_uri(member),
        &[("keep_token", kept), ("powered_off", off)],
    )
}

pub(super) fn member_watch_uri(from: Option<u64>, labels: bool) -> String {
    let from = from.map(|revision| revision.to_string());
    with_query(
        "/v1/watch/members".to_owned(),
        &[
            ("from", from.as_deref()),
            ("labels", labels.then_some("true")),
        ],
    )
}

pub(super) fn trace_uri(query: &TraceQuery) -> String {
    let port = query.port.map(|port| port.to_string());
    let parameters = [
        ("source", Some(query.source.as_str())),
        ("destination", Some(query.destination.as_str())),
        ("port", port.as_deref()),
    ];
    with_query("/v1/trace".to_owned(), &parameters)
}

pub(super) fn table_uri(network: &str, table: &str) -> String {
    let mut uri = network_uri(network, "/tables/");
    escape(table, &mut uri);
    uri
}

pub(super) fn entry_uri(network: &str, table: &str, key: &Blob) -> String {
    let query = match key.as_text() {
        Some(text) => KeyQuery {
            key: text.to_owned(),
            encoding: Encoding::Utf8,
        },
        None => KeyQuery {
            key: key.to_base64(),
            encoding: Encoding::Base64,
        },
    };
    let mut uri = table_uri(network, table);
    uri.push_str("/entries?encoding=");
    uri.push_str(encoding_word(query.encoding));
    uri.push_str("&key=");
    escape(&query.key, &mut uri);
    uri
}

/// Adds the maximum time for the daemon to wait.
pub(super) fn with_wait(uri: String, wait: Duration) -> String {
    format!("{uri}?wait_ms={}", wait.as_millis())
}

pub(super) fn watch_uri(query: &WatchQuery) -> String {
    let from = query.from.map(|revision| revision.to_string());
    let encoding = query.prefix.as_ref().map(|_| encoding_word(query.encoding));
    let parts = [
        ("network", Some(query.network.as_str())),
        ("table", query.table.as_ref().map(|table| table.as_str())),
        ("prefix", query.prefix.as_deref()),
        ("encoding", encoding),
        ("from", from.as_deref()),
    ];
    with_query("/v1/watch".to_owned(), &parts)
}

pub(super) fn join_uri(network: &str, endpoint: &str, query: &JoinQuery) -> String {
    let parts = [
        ("netns", query.netns.as_deref()),
        ("interface", query.interface.as_deref()),
        ("tap", query.tap.as_deref()),
        ("no_default_route", query.no_default_route.then_some("true")),
    ];
    with_query(endpoint_uri(network, endpoint, "/join"), &parts)
}

/// Adds the query parameters that have a value.
pub(super) fn with_query(mut uri: String, parts: &[(&str, Option<&str>)]) -> String {
    let mut mark = '?';
    for (name, value) in parts {
        if let Some(value) = value {
            uri.push(mark);
            uri.push_str(name);
            uri.push('=');
            escape(value, &mut uri);
            mark = '&';
        }
    }
    uri
}

fn encoding_word(encoding: Encoding) -> &'static str {
    match encoding {
        Encoding::Utf8 => "utf-8",
        Encoding::Base64 => "base64",
    }
}

/// Appends a part of a URI. All but the unreserved characters (RFC 3986 §2.3) are written as `%XX`.
fn escape(part: &str, uri: &mut String) {
    use std::fmt::Write;
    for byte in part.bytes() {
        if byte.is_ascii_alphanumeric()
            || matches!(byte, b'-' | b'_' | b'~')
            || byte == b'.' && part.len() > 2
        {
            uri.push(char::from(byte));
        } else {
            write!(uri, "%{byte:02X}").expect("writing to a string cannot fail");
        }
    }
}
