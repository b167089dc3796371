//! `--env KEY=VALUE`, `--env KEY` (the value comes from this process's environment) and `--env-file`.

use std::fs::File;
use std::io::ErrorKind;
use std::path::Path;

use cluster_client::Error;
use cluster_input::quote::excerpt;
use cluster_model::validate::ENVIRONMENT_BYTES_MAX;
use cluster_values::environment::{check_key, file, upsert_variable};

/// Returns the complete environment as `KEY=VALUE` pairs. Files are read first, and a repeated key replaces the earlier
/// value. Warnings about suspicious lines are appended to `warnings`.
pub fn build_environment(
    files: &[impl AsRef<Path>],
    pairs: &[String],
    lookup_env: impl Fn(&str) -> Option<String>,
    warnings: &mut Vec<String>,
) -> Result<Vec<String>, Error> {
    let mut env: Vec<String> = Vec::new();
    for file in files {
        let flag = format!("--env-file {}", file.as_ref().display());
        let lines = file::parse_lines(&read_env_file(file.as_ref(), &flag)?).map_err(
            |(number, problem)| Error::usage(format!("{flag}, line {number}: {problem}")),
        )?;
        warnings.extend(
            file::summarize_warnings(&lines).iter().map(|warning| format!("{flag}, {warning}")),
        );
        for line in lines {
            upsert_variable(
                &mut env,
                resolve_variable(
                    &line.pair,
                    &format!("{flag}, line {}", line.line_number),
                    &lookup_env,
                )?,
            );
        }
    }
    for pair in pairs {
        upsert_variable(&mut env, resolve_variable(pair, "--env", &lookup_env)?);
    }
    let bytes: usize = env.iter().map(|pair| pair.len() + 1).sum();
    if bytes > ENVIRONMENT_BYTES_MAX {
        return Err(Error::usage(format!(
            "--env and --env-file: the environment is {bytes} bytes, more than {ENVIRONMENT_BYTES_MAX}"
        ))
        .hint("put large data in a file and mount it with --mount"));
    }
    Ok(env)
}

fn resolve_variable(
    text: &str,
    origin: &str,
    lookup_env: &impl Fn(&str) -> Option<String>,
) -> Result<String, Error> {
    let (key, value) = text.split_once('=').unwrap_or((text, ""));
    check_key(key, value).map_err(|problem| Error::usage(format!("{origin}: {problem}")))?;
    if text.contains('=') {
        return Ok(text.to_owned());
    }
    lookup_env(text).map(|value| format!("{text}={value}")).ok_or_else(|| {
        Error::usage(format!("{origin}: `{}` is not set in this environment", excerpt(text)))
            .hint(format!("write {}=VALUE, or set it before", excerpt(text)))
    })
}

fn read_env_file(path: &Path, flag: &str) -> Result<String, Error> {
    // A file may be larger than the limit for the environment, since its comments do not count towards that limit.
    let max_bytes = u64::try_from(ENVIRONMENT_BYTES_MAX).unwrap_or(u64::MAX) * 4;
    let read = File::open(path).and_then(|file| cluster_input::text::read(file, max_bytes));
    read.map_err(|error| match error.kind() {
        ErrorKind::InvalidData => Error::usage(format!("{flag}, {error}")),
        ErrorKind::FileTooLarge => Error::usage(format!("{flag}: {error}"))
            .hint("put large data in a file and mount it with --mount"),
        _ => Error::usage(format!("{flag}: cannot be read")).cause(error.to_string()),
    })
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    const NO_FILES: &[&str] = &[];

    fn lookup_env(key: &str) -> Option<String> {
        (key == "HOME").then(|| "/root".to_owned())
    }

    fn strings(texts: &[&str]) -> Vec<String> {
        texts.iter().map(|text| (*text).to_owned()).collect()
    }

    fn env_from_pairs(pairs: &[&str]) -> Result<Vec<String>, Error> {
        let owned = strings(pairs);
        build_environment(NO_FILES, &owned, lookup_env, &mut Vec::new())
    }

    #[test]
    fn bare_key_is_read_from_process_environment() {
        assert_eq!(env_from_pairs(&["A=1", "HOME", "A=2=3"]).unwrap(), ["A=2=3", "HOME=/root"]);
        let error = env_from_pairs(&["NOPE"]).unwrap_err();
        assert_eq!(error.exit.code(), 2);
        assert!(error.message.contains("--env") && error.message.contains("NOPE"));
        assert!(env_from_pairs(&["=x"]).is_err());
    }

    #[test]
    fn files_come_first_and_may_have_comments() {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        writeln!(file, "# c\n\nA=1\r\n  B=two words\nHOME").unwrap();
        let mut warnings = Vec::new();
        let env = build_environment(&[file.path()], &["A=3".to_owned()], lookup_env, &mut warnings)
            .unwrap();
        assert_eq!((env, warnings), (strings(&["A=3", "B=two words", "HOME=/root"]), vec![]));
    }

    #[test]
    fn file_encoding_and_line_endings_are_normalized() {
        let text = "# the shop\nDB_HOST=db\nNAME=Grün\n";
        let windows = format!("\u{feff}{}", text.replace('\n', "\r\n"));
        let utf16: Vec<u8> = windows.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for bytes in [windows.into_bytes(), utf16, text.replace('\n', "\r").into_bytes()] {
            let file = tempfile::NamedTempFile::new().unwrap();
            std::fs::write(file.path(), &bytes).unwrap();
            let env = build_environment(&[file.path()], &[], lookup_env, &mut Vec::new()).unwrap();
            assert_eq!(env, ["DB_HOST=db", "NAME=Grün"], "{bytes:?}");
        }
        let file = tempfile::NamedTempFile::new().unwrap();
        for (bytes, expected) in
            [(&b"A=1\nB=\xe9\n"[..], "line 2 is not"), (b"A=1\nNOPE\n", "line 2: `NOPE`")]
        {
            std::fs::write(file.path(), bytes).unwrap();
            let error =
                build_environment(&[file.path()], &[], lookup_env, &mut Vec::new()).unwrap_err();
            assert!(error.message.contains(expected), "{error}");
        }
    }

    #[test]
    fn oversized_environment_is_rejected() {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        file.write_all(format!("A={}", "x".repeat(5 << 20)).as_bytes()).unwrap();
        let error =
            build_environment(&[file.path()], &[], lookup_env, &mut Vec::new()).unwrap_err();
        assert!(error.message.contains("--env-file"), "{error}");
        let error = env_from_pairs(&[&format!("A={}", "x".repeat(300 << 10))]).unwrap_err();
        assert!(error.message.contains("more than"), "{error}");
        assert!(
            build_environment(&["/nonexistent/env"], &[], lookup_env, &mut Vec::new()).is_err()
        );
    }
}
