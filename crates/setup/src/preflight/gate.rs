//! Blocks a command that modifies the host unless the preflight checks pass.

use crate::preflight::{PreflightFinding, Severity, check_names, format_findings};

/// The reason why the preflight checks block a command.
#[derive(Debug)]
pub enum PreflightError {
    /// `--ignore-preflight` names a check that does not exist.
    UnknownCheck(String),
    /// The names of the checks that failed.
    ChecksFailed(Vec<&'static str>),
}

impl std::fmt::Display for PreflightError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            PreflightError::UnknownCheck(name) => {
                let all: Vec<&str> = check_names().collect();
                write!(
                    f,
                    "--ignore-preflight: there is no check `{}`; there are: {}",
                    name.chars().take(40).flat_map(char::escape_debug).collect::<String>(),
                    all.join(", ")
                )
            }
            PreflightError::ChecksFailed(failed) => write!(
                f,
                "this machine is not ready, and nothing was changed: {} (above, with the fix). Fix that \
                 and run the command again; --ignore-preflight NAME ignores a check",
                failed.join(", ")
            ),
        }
    }
}

impl std::error::Error for PreflightError {}

/// Runs the checks and reports every finding that is not OK. Returns an error if a check fails and is not in `ignored`.
pub async fn enforce_checks(
    checks: impl Future<Output = Vec<PreflightFinding>>,
    ignored: &[String],
    report: &mut dyn FnMut(&str),
) -> Result<(), PreflightError> {
    if let Some(unknown) = ignored.iter().find(|name| !check_names().any(|known| known == **name)) {
        return Err(PreflightError::UnknownCheck(unknown.clone()));
    }
    let findings = checks.await;
    let problems: Vec<PreflightFinding> =
        findings.into_iter().filter(|f| f.level != Severity::Ok).collect();
    if !problems.is_empty() {
        report(format_findings(&problems).trim_end());
    }
    let failed = problems.iter().filter(|finding| finding.level == Severity::Fail);
    let failed: Vec<&str> =
        failed.map(|f| f.name).filter(|name| !ignored.iter().any(|i| i == name)).collect();
    if failed.is_empty() { Ok(()) } else { Err(PreflightError::ChecksFailed(failed)) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::preflight::{DaemonRole, PreflightOptions, run_checks};

    #[tokio::test]
    async fn failed_check_blocks_unless_ignored() {
        let listener = std::net::TcpListener::bind("0.0.0.0:0").unwrap();
        let dir = tempfile::tempdir().unwrap();
        let options = PreflightOptions {
            name: Some("m1".into()),
            port: listener.local_addr().unwrap().port(),
            data_dir: dir.path().to_owned(),
            ..PreflightOptions::new(DaemonRole::Manager)
        };
        let mut output = String::new();
        let error = enforce_checks(run_checks(&options), &[], &mut |line| output.push_str(line))
            .await
            .unwrap_err();
        assert!(error.to_string().contains("port"), "{error}");
        assert!(output.contains("fix: "), "{output}");
        enforce_checks(run_checks(&options), &["port".into()], &mut |_| {})
            .await
            .expect("the failed check is ignored");
        let unknown =
            enforce_checks(run_checks(&options), &["sport".into()], &mut |_| {}).await.unwrap_err();
        assert!(unknown.to_string().contains("there are: kernel"), "{unknown}");
    }
}
