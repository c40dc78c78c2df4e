//! Commands of Docker that several tests need: Compose and Swarm.

use std::fs;

use super::{EngineHost, Engines};

impl EngineHost {
    /// Runs the Compose version that belongs to the host's engine, with this text as the file of the project.
    pub async fn compose(&self, project: &str, file: &str, args: &str) -> anyhow::Result<()> {
        fs::write(self.directory.join(format!("{project}.yml")), file)?;
        let script = format!("docker-compose --project-name {project} --file {project}.yml {args}");
        let engine = self.engine_socket();
        // All versions then name containers as version 1 does: `shop_web_1`.
        let variables = [("DOCKER_HOST", &*engine), ("COMPOSE_COMPATIBILITY", "true")];
        self.shell(&script, &variables).await.map(drop)
    }
}

impl Engines {
    /// Makes the engines a swarm. The first one is its manager.
    pub async fn start_swarm(&self) -> anyhow::Result<()> {
        let first = &self.hosts[0];
        let init = ["swarm", "init", "--advertise-addr", first.address()];
        first.docker(&init).await?.done()?;
        let token = first.docker(&["swarm", "join-token", "--quiet", "worker"]);
        let token = token.await?.done()?.trim().to_owned();
        let seed = format!("{}:2377", first.address());
        for host in &self.hosts[1..] {
            let join = ["swarm", "join", "--token", &token, &seed];
            host.docker(&join).await?.done()?;
        }
        Ok(())
    }
}
