//! `cluster-manual DIR`: writes man pages, shell completions and settings files. See the library for details.

use std::path::PathBuf;

use anyhow::{Context as _, Result};

fn main() -> Result<()> {
    let dir = std::env::args_os().nth(1).context("missing argument: the output directory")?;
    cluster_manual::write(&PathBuf::from(dir))
}
