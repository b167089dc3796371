//! Converts a service's secrets and configs. The Compose file refers to them by name and never contains their content.

use cluster_compose::YamlNode;

use super::{Diagnostic, DraftWriter};
use crate::fields::JsonFields;
use crate::tree::{YamlMapBuilder, yaml_map};
use crate::{DockerObject, Severity};

const DEFAULT_FILE_MODE: i64 = 0o444;

pub fn convert_references(
    writer: &mut DraftWriter<'_>,
    container: &mut JsonFields,
    service: &mut YamlMapBuilder,
) {
    for (section, kind) in [("secrets", "Secret"), ("configs", "Config")] {
        let references = container.map_items(&format!("{kind}s"), |reference| {
            // A reference without `File` is a Windows credential spec. It is skipped here, and later reported as not
            // converted.
            reference.peek("File").as_object()?;
            let (id, name) = (
                reference.take_string(&format!("{kind}ID")),
                reference.take_string(&format!("{kind}Name")),
            );
            let key = writer.declare_once(
                section,
                &name,
                writer.strip_app_prefix(&name),
                |writer, key| declare_external(writer, section, key, id, &name),
            );
            reference.skip_if_equal("File.UID", "0");
            reference.skip_if_equal("File.GID", "0");
            let mode = reference.take_i64("File.Mode").filter(|mode| *mode != DEFAULT_FILE_MODE);
            let mut entry = yaml_map();
            entry.string("source", key).string("target", reference.take_string("File.Name"));
            entry
                .string("uid", reference.take_string("File.UID"))
                .string("gid", reference.take_string("File.GID"));
            Some(entry.number("mode", mode.map(|mode| format!("0{mode:o}"))).build())
        });
        service.list(section, references);
    }
}

fn declare_external(
    writer: &mut DraftWriter<'_>,
    section: &str,
    key: &str,
    id: String,
    name: &str,
) -> YamlNode {
    let (docker_objects, app_objects) = match section {
        "secrets" => (&writer.docker.secrets, &mut writer.application.secrets),
        _ => (&writer.docker.configs, &mut writer.application.configs),
    };
    let json =
        docker_objects.iter().find(|object| object["ID"] == *id).cloned().unwrap_or_default();
    let mut report = |text| {
        writer.diagnostics.push(Diagnostic::new(Severity::Difference, &[section, key], text))
    };
    if let Some(plugin) = json["Spec"]["Driver"]["Name"].as_str() {
        report(format!(
            "comes from the plugin {plugin}; the cluster stores one value, and never asks again"
        ));
    }
    if section == "secrets" && json["Spec"]["Templating"].is_object() {
        report(
            "is a template, which Docker gives out only filled in; all tasks here get one text"
                .to_owned(),
        );
    }
    app_objects.push(DockerObject { id, name: name.to_owned(), is_external: true, json });
    yaml_map().string("name", name).flag("external", true).build()
}
