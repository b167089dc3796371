//! Checks the glibc version that the binaries require. The packages support Debian 12 and Ubuntu 22.04 or later.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, bail};

use super::BINARIES;

/// The glibc version of Ubuntu 22.04. Debian 12 has 2.36.
const MAX_GLIBC_VERSION: GlibcVersion = GlibcVersion(2, 35);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct GlibcVersion(u32, u32);

/// Prints the glibc version that each binary requires, and fails if it exceeds the maximum.
pub fn check(bin_dir: &Path) -> Result<()> {
    for binary in BINARIES {
        let path = bin_dir.join(binary);
        let output =
            Command::new("objdump").arg("-p").arg(&path).output().context("running objdump")?;
        if !output.status.success() {
            bail!("objdump cannot read {} ({})", path.display(), output.status);
        }
        let Some(required) = required_version(&String::from_utf8_lossy(&output.stdout)) else {
            bail!("{} references no glibc version", path.display());
        };
        println!("    {binary} needs glibc {}.{}", required.0, required.1);
        if required > MAX_GLIBC_VERSION {
            bail!(
                "{binary} needs glibc {}.{}, but packages must run with {}.{} (Ubuntu 22.04): build them on \
                 Debian 12 or Ubuntu 22.04",
                required.0,
                required.1,
                MAX_GLIBC_VERSION.0,
                MAX_GLIBC_VERSION.1
            );
        }
    }
    Ok(())
}

/// Returns the highest glibc version that the output of `objdump -p` references.
fn required_version(headers: &str) -> Option<GlibcVersion> {
    let words = headers.split_ascii_whitespace();
    words.filter_map(|word| parse_version(word.strip_prefix("GLIBC_")?)).max()
}

/// Parses a version such as `2.34`. A third component is ignored, so `2.2.5` is 2.2.
fn parse_version(text: &str) -> Option<GlibcVersion> {
    let mut numbers = text.split('.').map(str::parse);
    Some(GlibcVersion(numbers.next()?.ok()?, numbers.next()?.ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn highest_version_is_chosen_numerically() {
        let headers = "Version References:\n  required from libc.so.6:\n\
                       0x09691a75 0x00 17 GLIBC_2.2.5\n    0x06969194 0x00 14 GLIBC_2.34\n\
                       0x069691b3 0x00 06 GLIBC_2.4\n  required from libgcc_s.so.1:\n\
                       0x0b792650 0x00 08 GCC_3.0\n 0x1 0x00 02 GLIBC_PRIVATE\n";
        assert_eq!(required_version(headers), Some(GlibcVersion(2, 34)));
        assert!(GlibcVersion(2, 36) > MAX_GLIBC_VERSION && GlibcVersion(2, 4) < MAX_GLIBC_VERSION);
        assert_eq!(required_version("nothing"), None);
    }
}
