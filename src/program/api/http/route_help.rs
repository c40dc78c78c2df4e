//! Descriptions in the OpenAPI document, for the routes whose summary and types do not explain them.

/// Summaries of routes, and their descriptions.
#[rustfmt::skip]
pub(super) const DESCRIPTIONS: &[(&str, &str)] = &[
    ("Get status", "While the node starts, the response is `not_ready` with the current step."),
    ("Check health", "Returns 204 if the node is ready, its tables are current, the disk works, and the data plane works \
        or is disabled. If the node has a token or is registered with an allocator, the leader must also answer and lease \
        addresses. Otherwise returns 503. Tunnels to other nodes and the Docker engine are not \
        checked, because a restart of the daemon would not repair them."),
    ("Add member", "Lets a public host join a cluster behind NAT, as `weft node add` does."),
    ("Remove member", "Releases the addresses of a node. With join tokens, it also revokes its certificate and keys."),
    ("Get labels", "Returns the labels of this node."),
    ("Leave cluster", "Removes this node permanently. The daemon deletes its state and stops."),
    ("Confirm cluster state", "`wait_ms` is 10000 by default. If `here` is at least `agreed` in the response, later reads \
        from this node include all changes that the leader had committed before the request."),
    ("Inspect driver", "Activates the plugin if it is not in use yet."),
    ("Inspect network", "With `wait_ms`, waits until the network is ready and synced on this node."),
    ("Encrypt network", "Turns on the encryption of an existing network. This cannot be undone."),
    ("Remove network", "Also removes the services of the network. Only hosts may have endpoints in it."),
    ("Wait until applied", "Waits until all live members have the changes that this node has written in the network. \
        `wait_ms` is 10000 by default. Check `applied` in the response: it is false after a timeout. With fewer \
        confirmations than `min_nodes`, the request fails with `timed_out`."),
    ("Leave endpoint", "The endpoint keeps its address. With `wait_ms`, it stays connected until all live members have \
        applied the change, or that time has passed."),
    ("Report container", "Only for Weft's Podman plugin. Lets the endpoint follow `podman rename`."),
    ("Drain endpoint", "Stops new connections of services to the endpoint. With `wait_ms`, waits until it has no open TCP \
        connections."),
    ("Repair endpoint", "Restores the state, the MAC address, the addresses and the routes of its interface."),
    ("Retry service", "Lets all live nodes try again to open the published ports that were in use."),
    ("Join host", "Lets the programs of this host reach the containers of the network."),
    ("Diagnose node", "Returns the findings of `weft doctor`."),
    ("Get cluster status", "Asks all members for their findings and tunnels, as `weft status --all` does."),
    ("Verify cluster", "Compares the replicas and the kernels of all nodes, as `weft debug verify` does."),
    ("Watch cluster", "Reports changes of members, networks, services and endpoints. This watch cannot be resumed: read the \
        lists after each event `synced`."),
    ("List arrival times", "Returns how long the last 100 changes of `/v1/watch/cluster` took to reach the nodes. The nodes \
        record these times for a minute after each request."),
    ("Run benchmark", "Responds when the run has ended. Closing the connection cancels the run."),
];
