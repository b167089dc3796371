//! Reads the join token from a file, standard input or the command line. The command line is discouraged, because other
//! users can see it.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use cluster_input::text;

/// Maximum input size, far above the length of a token.
const MAX_TOKEN_BYTES: u64 = 4096;
/// The `--token` value that selects standard input.
const STDIN: &str = "-";

#[derive(Debug, thiserror::Error)]
pub enum TokenError {
    #[error(
        "a join token is needed: --token TOKEN, --token - (from standard input), --token-file FILE, \
         or CLUSTER_JOIN_TOKEN; `clusterctl cluster token --role {role}` prints it"
    )]
    Missing { role: &'static str },
    #[error("cannot read the join token from {}", from.display())]
    Read {
        from: PathBuf,
        #[source]
        source: io::Error,
    },
}

/// The command-line options that supply the join token.
#[derive(Clone, Copy)]
pub struct TokenSource<'a> {
    pub argument: Option<&'a str>,
    pub file: Option<&'a Path>,
    /// The role that the token grants to the joining host.
    pub role: &'static str,
}

impl TokenSource<'_> {
    /// Reads the token. The file takes precedence over the argument.
    pub fn read(self) -> Result<String, TokenError> {
        let read_error = |from: &Path, source| TokenError::Read { from: from.to_owned(), source };
        let text = match (self.file, self.argument) {
            (Some(path), _) => File::open(path)
                .and_then(|file| text::read(file, MAX_TOKEN_BYTES))
                .map_err(|source| read_error(path, source))?,
            (None, Some(STDIN)) => text::read(io::stdin().lock(), MAX_TOKEN_BYTES)
                .map_err(|source| read_error(Path::new("standard input"), source))?,
            (None, argument) => argument.unwrap_or_default().to_owned(),
        };
        match text.trim() {
            "" => Err(TokenError::Missing { role: self.role }),
            token => Ok(token.to_owned()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_takes_precedence_and_missing_token_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("token");
        std::fs::write(&path, "\u{feff}  from-file\r\n").unwrap();
        let read = |argument, file| TokenSource { argument, file, role: "worker" }.read();
        assert_eq!(read(Some("given"), Some(path.as_path())).unwrap(), "from-file");
        assert_eq!(read(Some("given"), None).unwrap(), "given");
        assert!(read(None, None).unwrap_err().to_string().contains("--role worker"));
        let missing = read(None, Some(&dir.path().join("no"))).unwrap_err();
        assert!(missing.to_string().ends_with("/no"), "{missing}");
    }
}
