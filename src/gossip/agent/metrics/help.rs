//! HELP texts of the metrics that every node has.

/// Names without the prefix `weft_`, and their texts.
#[rustfmt::skip]
pub const HELP: &[(&str, &str)] = &[
    ("node_info", "Identity and version of this node; always 1."),
    ("uptime_seconds", "Time since the start of the node."),
    ("problems", "Problems that weft status reports, apart from a missing leader and a full disk."),
    ("warnings", "Warnings that weft status reports."),
    ("members", "Members by state."),
    ("entries", "Entries and tombstones on this node."),
    ("dots_applied_total", "Log entries that were new to this node."),
    ("dots_duplicate_total", "Received log entries that this node already had."),
    ("syncs_total", "Requests to other nodes for missing entries."),
    ("signature_checks_total", "Verified signatures of logs and of the certificates in them."),
    ("netdb_overflows_total", "Send queues that reached their limit. Missing entries are fetched later."),
    ("netdb_messages_refused_total", "Rejected messages of the network database. Reasons: malformed, inconsistent, endless \
        (violations of the protocol), forged (entries in the name of another node), unvouched (cluster data without a valid \
        signature, which also occurs briefly while the CA is replaced), not_carried, over (for a network or a log that this \
        node does not have any more), no_room (a buffer was full, and the data is sent again), ahead_of_time (always 0)."),
    ("netdb_faulty_messages_total", "Invalid messages by sender, for the nodes that sent most; 0 for this node."),
    ("datagrams_sent_total", "Sent datagrams."),
    ("datagram_sent_bytes_total", "Size of the sent datagrams."),
    ("datagram_bytes_sent_total", "Former name of weft_datagram_sent_bytes_total."),
    ("datagrams_opened_total", "Received and decrypted datagrams."),
    ("datagrams_rejected_total", "Rejected datagrams. Reasons: too_short, too_long, version (not from Weft, or from an \
        unsupported version), unknown_key (this node lacks the key, and fetches new keys by itself), forged (authentication \
        failed), replayed (received before), old_boot (from an earlier start of the sender), from_ourselves (sent by this \
        node)."),
    ("datagrams_of_removed_total", "Datagrams from nodes that were removed."),
    ("unknown_records_total", "Skipped records of a newer version."),
    ("former_start_records_total", "Skipped records for an earlier start of this node."),
    ("wire_peers", "Nodes by wire protocol version."),
    ("stream_connections", "Open connections from other nodes."),
    ("stream_connections_accepted_total", "Incoming connections."),
    ("stream_connections_dialed_total", "Outgoing connections."),
    ("stream_calls_answered_total", "Answered requests of other nodes."),
    ("stream_sent_bytes_total", "Bytes sent on streams, including TLS."),
    ("stream_received_bytes_total", "Bytes received on streams, including TLS."),
    ("stream_bytes_sent_total", "Former name of weft_stream_sent_bytes_total."),
    ("stream_bytes_received_total", "Former name of weft_stream_received_bytes_total."),
    ("streams_refused_total", "Refused connections and requests. Reasons: certificate (not that of a node), \
        foreign_certificate (from another cluster), certificate_not_valid_now (expired, or a clock is wrong), \
        refused_by_caller (the caller rejected the certificate of this node), certificate_needed (the request is only for \
        members), handshake, slow_handshake (TLS failed or took too long), version, unknown_service, too_large, truncated, \
        slow_frame (an invalid, incomplete or slow request), too_many_connections, too_many_strangers, too_many_joins (a \
        limit was reached), slow_handler, panicked (an error in this node)."),
    ("swim_packets_total", "Processed membership messages."),
    ("swim_suspected_total", "Members that this node began to suspect."),
    ("swim_refuted_total", "Suspicions that were refuted."),
    ("swim_hearings_total", "Reports that a member is down, which it could still refute."),
    ("swim_stream_pings_total", "Pings on a stream after a missed probe."),
    ("swim_stream_pongs_total", "Responses to pings on a stream."),
    ("swim_stalls_total", "Delays of this node, for example by a busy processor."),
    ("swim_overflows_total", "Membership messages dropped because the send queue was full."),
];
