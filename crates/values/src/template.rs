//! Checks Docker Swarm placeholders, such as `{{.Task.Slot}}`, which managers substitute for each task.

use cluster_model::secrets::template::{expand_sample_hostname, expand_sample_variable};

/// Returns a warning for the first placeholder in a variable's value that looks like Docker's but is not supported.
/// Templates of other applications, such as log formats, are ignored.
pub fn unknown_placeholder(text: &str) -> Option<String> {
    find_unexpanded(&expand_sample_variable(text))
}

/// Returns an error message for the first Swarm placeholder that remains after sample values were substituted.
fn find_unexpanded(text: &str) -> Option<String> {
    text.split("{{").skip(1).find_map(|rest| {
        let name = rest.split("}}").next()?.trim();
        let is_swarm_placeholder =
            [".Service.", ".Task.", ".Node."].iter().any(|prefix| name.starts_with(prefix));
        is_swarm_placeholder
            .then(|| format!("{{{{{name}}}}} is not filled in; write the value itself"))
    })
}

/// Parses `--hostname`, and rejects unsupported placeholders.
pub fn hostname(text: &str) -> Result<String, String> {
    match find_unexpanded(&expand_sample_hostname(text)) {
        Some(problem) => Err(problem),
        None => Ok(text.to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unknown_swarm_placeholders_are_reported() {
        for (text, expected) in [
            ("{{.Task.Slot}}", None),
            ("a-{{ .Node.Hostname }}-{{.Service.Label}}", Some("{{.Service.Label}}")),
            ("{{.Service.Labels.x}}-{{.Node.Platform.OS}}", None),
            ("{{.Node.Labels.zone}}", None),
            ("{{.Level}} {{.Task.Slots}}", Some("{{.Task.Slots}}")),
            ("{{.Level}}", None),
            ("{{", None),
            ("plain", None),
        ] {
            let warning = unknown_placeholder(text);
            match expected {
                Some(expected) => assert!(warning.unwrap().contains(expected), "{text}"),
                None => assert_eq!(warning, None, "{text}"),
            }
        }
        for text in ["web-{{.Task.Slots}}", "web-{{.Node.Platform.OS}}"] {
            assert!(hostname(text).unwrap_err().contains("write the value"));
        }
        assert_eq!(hostname("web-{{.Task.Slot}}").unwrap(), "web-{{.Task.Slot}}");
        assert_eq!(hostname("web").as_deref(), Ok("web"));
    }
}
