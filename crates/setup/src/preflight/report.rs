//! Formats findings as human-readable text.

use std::fmt::Write as _;

use crate::preflight::{PreflightFinding, Severity};

/// Formats one line for each finding. A finding that is not OK is followed by its rationale and its fix. Identical
/// findings of several roles are merged.
pub fn format_findings(findings: &[PreflightFinding]) -> String {
    let mut rows: Vec<(&PreflightFinding, Vec<&str>)> = Vec::new();
    for finding in findings {
        let duplicate = rows.iter_mut().find(|(other, _)| {
            (other.name, other.level, &other.observed, &other.fix)
                == (finding.name, finding.level, &finding.observed, &finding.fix)
        });
        match duplicate {
            Some((_, roles)) => roles.push(finding.role.as_str()),
            None => rows.push((finding, vec![finding.role.as_str()])),
        }
    }
    let name_width = rows.iter().map(|(finding, _)| finding.name.len()).max().unwrap_or(0);
    let role_width = rows.iter().map(|(_, roles)| roles.join(",").len()).max().unwrap_or(0);
    let mut text = String::new();
    for (finding, roles) in rows {
        let (level, roles) = (finding.level.as_str(), roles.join(","));
        let _ = writeln!(
            text,
            "{level:8}  {:name_width$}  {roles:role_width$}  {}",
            finding.name, finding.observed
        );
        if finding.level != Severity::Ok {
            let _ = writeln!(text, "          why: {}", finding.rationale);
            let _ = writeln!(text, "          fix: {}", finding.fix);
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::preflight::DaemonRole;

    #[test]
    fn identical_findings_are_merged_and_failures_show_fix() {
        let finding = |role, level, observed: &str, fix: &str| PreflightFinding {
            name: "port",
            role,
            level,
            observed: observed.into(),
            rationale: "ports matter",
            fix: fix.into(),
        };
        let findings = [
            finding(DaemonRole::Manager, Severity::Ok, "free", ""),
            finding(DaemonRole::Worker, Severity::Ok, "free", ""),
            finding(DaemonRole::Worker, Severity::Fail, "taken", "stop it"),
        ];
        assert_eq!(
            format_findings(&findings),
            "OK        port  manager,worker  free\n\
             FAIL      port  worker          taken\n\
             \x20         why: ports matter\n\
             \x20         fix: stop it\n"
        );
    }
}
