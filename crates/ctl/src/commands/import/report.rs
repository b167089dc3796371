//! `import docker` without `--go`: the files and the report.

use cluster_client::Error;
use cluster_import::Application;
use cluster_import::engine::Reader;

use super::Args;
use crate::invocation::Invocation;

pub async fn run(args: &Args, invocation: &mut Invocation) -> Result<(), Error> {
    let docker = Reader::open(args.host()?, invocation.global.timeout).await?;
    applications(&docker, args).await.map(drop)
}

/// Reads what runs, writes the files and reads them again: all applications, or exactly the one that is named.
pub async fn applications(docker: &Reader, _args: &Args) -> Result<Vec<Application>, Error> {
    Err(Error::refused(format!("cannot read applications from {} yet", docker.host())))
}
