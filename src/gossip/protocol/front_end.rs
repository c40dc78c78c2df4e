//! The words in which remedies name the settings of a node. The program has flags, and the library has methods of its builder.
//!
//! An error whose remedy names a setting has a method `text_for`. Its `Display` is that text for the program.

/// How one front end names its settings.
#[derive(Debug)]
pub struct FrontEnd {
    /// The setting of the seeds.
    pub join: &'static str,
    /// The same, with a join token.
    pub join_with_token: &'static str,
    /// The setting of the node's socket.
    pub listen: &'static str,
    /// The setting of the address for other nodes.
    pub advertise: &'static str,
    /// The setting of the node's name.
    pub name: &'static str,
    /// The setting that replaces a member with this name.
    pub replace: &'static str,
    /// The setting of the data directory.
    pub data_dir: &'static str,
    /// The setting of the control socket.
    pub socket: &'static str,
    /// The way to start the allocator.
    pub start_allocator: &'static str,
    /// The way to start the allocator although members do not answer.
    pub force_allocator: &'static str,
    /// Whether the node is a daemon, so that it may have tunnels and its user has the commands of `weft`.
    pub is_daemon: bool,
}

impl FrontEnd {
    /// The program `weft`.
    pub const PROGRAM: &Self = &Self {
        join: "--join",
        join_with_token: "--join HOST:PORT --token TOKEN",
        listen: "--listen",
        advertise: "--advertise",
        name: "--name",
        replace: "--replace",
        data_dir: "--data-dir",
        socket: "--socket",
        start_allocator: "run `weft cluster start-allocator`",
        force_allocator: "--force",
        is_daemon: true,
    };

    /// Returns advice that only the user of a daemon can follow, or nothing.
    pub fn for_daemon<'a>(&self, advice: &'a str) -> &'a str {
        if self.is_daemon { advice } else { "" }
    }
}
