//! Arguments of `weft compose`.

use clap::Subcommand;

#[derive(Debug, Subcommand)]
pub(crate) enum ComposeCommand {
    /// Build a Docker image from this program, without a registry
    #[command(after_help = "\
Examples:
  weft compose image
  weft compose image --tag weft:test")]
    Image(ImageArgs),
    /// Build the image, start the cluster of docker-compose.yml, and wait until all nodes see each other
    #[command(after_help = "\
In a directory with Weft's docker-compose.yml it uses that file, and otherwise its own copy. Run it again to change the number of \
nodes. `weft compose down` removes the cluster.

Examples:
  weft compose up
  weft compose up --nodes 20")]
    Up {
        /// Number of nodes: node1 to node3, and copies of the service `node`
        #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(3..=200))]
        nodes: u8,
        /// Form the cluster from a secret, so without a leader and networks. The secret is that in WEFT_SECRET, or a new one
        #[arg(long)]
        secret: bool,
        #[command(flatten)]
        image: ImageArgs,
    },
    /// Remove the cluster of `weft compose up`: its containers, network, volumes and image
    #[command(after_help = "\
Run it in the same directory as `weft compose up`. An image that Weft has not built, or that other containers use, remains.

Examples:
  weft compose down")]
    Down(ImageArgs),
}

#[derive(Debug, clap::Args)]
pub(crate) struct ImageArgs {
    /// Name of the image
    #[arg(
        long,
        env = "WEFT_IMAGE",
        hide_env_values = true,
        default_value = "weft",
        value_name = "NAME"
    )]
    pub(crate) tag: String,
}
