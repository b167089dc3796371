//! Placeholders of Docker Swarm, such as `{{.Task.Slot}}`, which the managers fill in for each task.

use cluster_model::secrets::template::{sample, sample_variable};

/// The first placeholder in a variable that looks like Docker's but is not filled in. Templates of other programs, such
/// as log formats, are ignored.
pub fn unknown(text: &str) -> Option<String> {
    left_in(&sample_variable(text))
}

fn left_in(text: &str) -> Option<String> {
    text.split("{{").skip(1).find_map(|rest| {
        let name = rest.split("}}").next()?.trim();
        let swarms = [".Service.", ".Task.", ".Node."].iter().any(|start| name.starts_with(start));
        swarms.then(|| format!("{{{{{name}}}}} is not filled in; write the value itself"))
    })
}

/// `--hostname`.
pub fn hostname(text: &str) -> Result<String, String> {
    match left_in(&sample(text)) {
        Some(problem) => Err(problem),
        None => Ok(text.to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unknown_placeholders_are_told_of() {
        for (text, wanted) in [
            ("{{.Task.Slot}}", None),
            ("a-{{ .Node.Hostname }}-{{.Service.Label}}", Some("{{.Service.Label}}")),
            ("{{.Service.Labels.x}}-{{.Node.Platform.OS}}", None),
            ("{{.Node.Labels.zone}}", None),
            ("{{.Level}} {{.Task.Slots}}", Some("{{.Task.Slots}}")),
            ("{{.Level}}", None),
            ("{{", None),
            ("plain", None),
        ] {
            let said = unknown(text);
            match wanted {
                Some(wanted) => assert!(said.unwrap().contains(wanted), "{text}"),
                None => assert_eq!(said, None, "{text}"),
            }
        }
        for text in ["web-{{.Task.Slots}}", "web-{{.Node.Platform.OS}}"] {
            assert!(hostname(text).unwrap_err().contains("write the value"));
        }
        assert_eq!(hostname("web-{{.Task.Slot}}").unwrap(), "web-{{.Task.Slot}}");
        assert_eq!(hostname("web").as_deref(), Ok("web"));
    }
}
