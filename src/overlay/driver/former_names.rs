//! Methods under their names of release 0.1.0, for programs that call or wrap the built-in drivers.

/// Implements deprecated methods of a trait through the current ones, which the type must implement.
macro_rules! former_names {
    ($($name:ident),+) => { $(crate::former_names::former_names!(@ $name);)+ };
    (@ enter) => {
        fn enter<'a>(
            &'a self,
            endpoint: &'a EndpointRecord,
            joined: &'a Joined,
            sandbox: &'a SandboxPlace,
        ) -> BoxFuture<'a, Result<String, DriverError>> {
            self.move_to_sandbox(endpoint, joined, sandbox)
        }
    };
    (@ vanished) => {
        fn vanished(&self, network: NetworkId) -> BoxFuture<'_, EndpointId> {
            self.next_lost_sandbox(network)
        }
    };
    (@ settled) => {
        fn settled(&self, network: NetworkId) -> BoxFuture<'_, Result<(), DriverError>> {
            self.initial_sync_done(network)
        }
    };
    (@ is_older_than_us) => {
        fn is_older_than_us(&self) -> bool {
            self.outlives_daemon()
        }
    };
    (@ life) => {
        fn life(&self) -> CancellationToken {
            self.session()
        }
    };
}

pub(crate) use former_names;
