//! The counter `weft_gossip_sent_bytes_total`.

const NAME: &str = "weft_gossip_sent_bytes_total";

/// Returns the counter in the text format of Prometheus.
pub(super) fn render(sent: &[(&str, u64)]) -> String {
    let mut text = format!(
        "# HELP {NAME} Content of the sent messages, without headers, encryption and handshakes. Kinds: swim (probes and changes of \
members), member_list, push (new entries), repair (announcements, checks and requests of single entries), digest, sync (requests and \
responses with missing entries), other.
# TYPE {NAME} counter
"
    );
    for (kind, bytes) in sent {
        text += &format!("{NAME}{{kind=\"{kind}\"}} {bytes}\n");
    }
    text
}
