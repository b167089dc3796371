//! Reads the history and the file list of the checkout with git.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};

/// Runs git in `checkout`, and returns its output without the final line break.
///
/// Git distrusts the checkout of another user, which is the usual case after `su`. That protects nothing here, because
/// xtask itself was built from the checkout.
pub fn output(checkout: &Path, args: &[&str]) -> Result<String> {
    let mut git = Command::new("git");
    git.arg("-c").arg(format!("safe.directory={}", checkout.display()));
    let output = git.args(args).current_dir(checkout).output().context("running git")?;
    let error = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "`git {}` failed: {}", args.join(" "), error.trim());
    Ok(String::from_utf8_lossy(&output.stdout).trim_end().to_owned())
}

/// Returns the first 32 bits of the checked-out commit's hash. Unlike the number of commits, they are the same in a
/// shallow clone.
pub fn commit_number(checkout: &Path) -> Result<u32> {
    let hash = output(checkout, &["rev-parse", "HEAD"])?;
    let number = hash.get(..8).and_then(|digits| u32::from_str_radix(digits, 16).ok());
    number.with_context(|| format!("git printed the invalid commit hash `{hash}`"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checkout_of_another_user_is_read() {
        let dir = tempfile::TempDir::with_prefix("my checkout").unwrap();
        let checkout = dir.path().canonicalize().unwrap();
        output(&checkout, &["init"]).unwrap();
        std::fs::write(checkout.join("file"), "").unwrap();
        std::os::unix::fs::chown(&checkout, Some(65_534), None).unwrap();
        assert_eq!(output(&checkout, &["ls-files", "--others"]).unwrap(), "file");
    }
}
