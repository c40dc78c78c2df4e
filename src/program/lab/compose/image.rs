//! Builds the stage `local` of the Dockerfile from a program and its shared libraries.

use std::{fs, path::Path};

use anyhow::Context;
use tokio::process::Command;
use weft_core::keys::COMPOSE_IMAGE;

use super::containers::{docker, printed};

const DOCKERFILE: &str = include_str!("../../../../Dockerfile");

/// Builds the image `tag`.
pub async fn build(program: &Path, tag: &str) -> anyhow::Result<()> {
    let context = tempfile::tempdir().context("cannot create a temporary directory")?;
    let root = context.path().join("root");
    copy(program, &root.join("weft"))?;
    // With this variable the dynamic loader lists the libraries, as for ldd(1). A static program prints its version.
    let mut loader = Command::new(program);
    loader.arg("version").env("LD_TRACE_LOADED_OBJECTS", "1");
    let listed = printed(loader).await;
    let listed = listed.context("cannot list the libraries of this program")?;
    for library in listed.split_whitespace() {
        if let Some(relative) = library.strip_prefix('/') {
            copy(Path::new(library), &root.join(relative))?;
        }
    }
    fs::write(context.path().join("Dockerfile"), recipe())?;
    let context = context.path().to_string_lossy();
    docker(&[
        "build",
        "--quiet",
        "--label",
        COMPOSE_IMAGE,
        "--tag",
        tag,
        &context,
    ])
    .await?;
    Ok(())
}

/// Removes the image `tag` if [`build`] has built it, and no container uses it.
pub(crate) async fn remove(tag: &str) -> anyhow::Result<()> {
    let built = docker(&[
        "images",
        "--quiet",
        &format!("--filter=label={COMPOSE_IMAGE}"),
        &with_version(tag),
    ])
    .await?;
    if built.is_empty() {
        return Ok(());
    }
    // Docker removes the name also if containers use the same image by another one.
    let removed = docker(&["rmi", tag]).await;
    let users = format!("--filter=ancestor={tag}");
    if removed.is_err()
        && !docker(&["ps", "--all", "--quiet", &users])
            .await?
            .is_empty()
    {
        return Ok(());
    }
    removed.map(drop)
}

/// Without a version, `docker images` lists all versions.
fn with_version(tag: &str) -> String {
    let has_version = tag
        .rsplit('/')
        .next()
        .is_some_and(|name| name.contains(':'));
    if has_version {
        tag.to_owned()
    } else {
        format!("{tag}:latest")
    }
}

fn copy(from: &Path, to: &Path) -> anyhow::Result<()> {
    let created = to.parent().map_or(Ok(()), fs::create_dir_all);
    let copied = created.and_then(|()| fs::copy(from, to));
    copied.with_context(|| format!("cannot copy {} to {}", from.display(), to.display()))?;
    Ok(())
}

/// Returns the first stage of the Dockerfile, with the directory `root` as its content.
fn recipe() -> String {
    let lines = DOCKERFILE
        .lines()
        .skip_while(|line| !line.starts_with("FROM"));
    let stage = lines.take_while(|line| !line.is_empty());
    let lines = stage.map(|line| match line.starts_with("COPY") {
        true => "COPY root/ /",
        false => line,
    });
    lines.collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recipe_is_one_stage_without_a_base_image() {
        let recipe = recipe();

        assert!(recipe.starts_with("FROM scratch AS local\nCOPY root/ /\n"));
        assert!(recipe.ends_with("CMD [\"up\"]"), "{recipe}");
        assert_eq!(recipe.matches("FROM").count(), 1);
    }
}
