//! Converts an application (a Swarm stack, a Compose project, or a standalone service or container) to a Compose tree
//! that Docker can also run, with diagnostics for the settings that Compose cannot express. The conversion performs no
//! I/O.
//!
//! Every setting that has a Compose key is written, even if the cluster does not support it. [`crate::ComposeReview`]
//! reports such settings later, when it parses the file.

mod container;
pub mod daemon;
mod deploy;
mod host_config;
mod images;
mod mounts;
mod networks;
mod process;
mod secrets;
mod service;
pub mod subnets;
mod volumes;

use std::collections::{BTreeMap, BTreeSet};

use cluster_compose::YamlNode;
use cluster_compose::stack::STACK_LABEL;
use cluster_input::quote::truncate_with_ellipsis;
use serde_json::Value;

use crate::fields::{JsonFields, json_str};
use crate::group::{PROJECT_LABEL, slug, unique_name};
use crate::tree::{YamlMapBuilder, yaml_map};
use crate::{
    Application, ApplicationKind, ApplicationMember, DockerSnapshot, FindingTopic, Severity,
};

/// The newest Compose file version that `docker stack deploy` accepts in Docker 20.10.
const COMPOSE_VERSION: &str = "3.9";
const SECTIONS: [&str; 4] = ["networks", "volumes", "secrets", "configs"];
const MAX_DISPLAYED_VALUE_CHARS: usize = 100;

/// The *draft* of an application: its generated Compose tree, with the diagnostics from the conversion.
pub struct ComposeDraft {
    pub root: YamlNode,
    pub(crate) diagnostics: Vec<Diagnostic>,
}

/// A future line of the import report (a finding). It is located by a key path, and has no file and line number yet.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Diagnostic {
    /// The key path from the root of the file. List items are identified by their text or their `target`.
    pub path: Vec<String>,
    pub severity: Severity,
    pub text: String,
    pub blocks: bool,
    /// Whether the diagnostic applies only to a generated file, and not to a Compose project's own files.
    pub generated_only: bool,
    pub topic: FindingTopic,
}

impl ComposeDraft {
    /// Builds the draft, and adds the networks, secrets, configs, volumes and images that it uses to `application`.
    pub fn from_application(application: &mut Application, docker: &DockerSnapshot) -> Self {
        let members = application.members.clone();
        let mut writer = DraftWriter {
            docker,
            application,
            service_key: String::new(),
            sections: BTreeMap::new(),
            diagnostics: Vec::new(),
        };
        let mut services = yaml_map();
        for replicas in members.chunk_by(|a, b| a.key == b.key) {
            writer.service_key.clone_from(&replicas[0].key);
            let service = if writer.application.kind.is_swarm() {
                service::convert_service(&mut writer, &replicas[0])
            } else {
                container::convert_replicas(&mut writer, replicas)
            };
            services.put(&replicas[0].key, service);
        }
        writer.report_unused_objects();
        daemon::report_daemon_settings(&mut writer);
        let mut root = yaml_map();
        if writer.application.kind.is_swarm() {
            root.string("version", COMPOSE_VERSION);
        }
        root.nested("services", &mut services);
        for name in SECTIONS {
            root.nested(name, &mut writer.sections.remove(name).unwrap_or_default().entries);
        }
        Self { root: root.build(), diagnostics: writer.diagnostics }
    }
}

impl Diagnostic {
    pub fn new(severity: Severity, path: &[&str], text: impl Into<String>) -> Self {
        let path = path.iter().map(|step| (*step).to_owned()).collect();
        Self {
            path,
            severity,
            text: text.into(),
            blocks: false,
            generated_only: false,
            topic: FindingTopic::Other,
        }
    }

    pub fn with_topic(self, topic: FindingTopic) -> Self {
        Self { topic, ..self }
    }

    pub fn blocking(path: &[&str], text: impl Into<String>) -> Self {
        Self { blocks: true, ..Self::new(Severity::ActionRequired, path, text) }
    }

    /// Creates the note for an object that the application owns but no service uses. `section` is one of [`SECTIONS`].
    pub fn unused_object(section: &str, name: &str) -> Self {
        let kind = section.trim_end_matches('s');
        let text = format!("no service uses {kind} {name}, so it stays on Docker");
        Self::new(Severity::Note, &[section], text)
    }
}

/// The state that all conversion functions share while a draft is built.
struct DraftWriter<'a> {
    docker: &'a DockerSnapshot,
    application: &'a mut Application,
    /// The key of the service that is being converted.
    service_key: String,
    sections: BTreeMap<&'static str, TopLevelSection>,
    diagnostics: Vec<Diagnostic>,
}

/// The declarations in one of the [`SECTIONS`].
#[derive(Default)]
struct TopLevelSection {
    entries: YamlMapBuilder,
    /// Maps each object's Docker name to its key in the file.
    keys: BTreeMap<String, String>,
}

impl DraftWriter<'_> {
    /// Returns the key of an object in a top-level section. On the object's first use, calls `declare` with the new key
    /// to build its declaration.
    fn declare_once(
        &mut self,
        section: &'static str,
        name: &str,
        preferred_key: &str,
        declare: impl FnOnce(&mut Self, &str) -> YamlNode,
    ) -> String {
        let declared = self.sections.entry(section).or_default();
        if let Some(key) = declared.keys.get(name) {
            return key.clone();
        }
        let mut taken: BTreeSet<String> = declared.keys.values().cloned().collect();
        let key = unique_name(slug(preferred_key, usize::MAX), &mut taken);
        declared.keys.insert(name.to_owned(), key.clone());
        let node = declare(self, &key);
        self.sections.entry(section).or_default().entries.put(&key, node);
        key
    }

    /// Removes the `APPLICATION_` prefix from a name.
    fn strip_app_prefix<'n>(&self, name: &'n str) -> &'n str {
        name.strip_prefix(&format!("{}_", self.application.name)).unwrap_or(name)
    }

    /// Whether an object with these labels was created for this application.
    fn is_owned_by_app(&self, labels: &Value) -> bool {
        let (label, member_labels) = match (self.application.kind, self.application.members.first())
        {
            (ApplicationKind::Stack, Some(ApplicationMember { json, .. })) => {
                (STACK_LABEL, &json["Spec"]["Labels"])
            }
            (ApplicationKind::Project, Some(ApplicationMember { json, .. })) => {
                (PROJECT_LABEL, &json["Config"]["Labels"])
            }
            _ => return false,
        };
        labels[label] == member_labels[label]
    }

    /// Adds a diagnostic at `subpath` within the current service.
    fn report(&mut self, severity: Severity, subpath: &[&str], text: impl Into<String>) {
        let path = [&["services", &self.service_key], subpath].concat();
        self.diagnostics.push(Diagnostic::new(severity, &path, text));
    }

    /// Adds a diagnostic for the current service that is dropped if the project's own files are used.
    fn report_generated_only(
        &mut self,
        severity: Severity,
        subpath: &[&str],
        text: impl Into<String>,
    ) {
        let path = [&["services", &self.service_key], subpath].concat();
        self.diagnostics
            .push(Diagnostic { generated_only: true, ..Diagnostic::new(severity, &path, text) });
    }

    /// Reports every field that is set but was not consumed by the conversion.
    fn report_unconverted(&mut self, path: &[&str], fields: JsonFields) {
        for (field, value) in fields.into_unconsumed() {
            self.diagnostics.push(Diagnostic::new(
                Severity::Difference,
                path,
                not_imported_message(&field, &value),
            ));
        }
    }

    fn report_unused_objects(&mut self) {
        let docker = self.docker;
        let lists = [&docker.networks, &docker.volumes, &docker.secrets, &docker.configs];
        for (section, objects) in SECTIONS.into_iter().zip(lists) {
            for object in objects {
                let object = object.get("Spec").unwrap_or(object);
                let name = json_str(&object["Name"]);
                let is_used = self
                    .sections
                    .get(section)
                    .is_some_and(|declared| declared.keys.contains_key(name));
                if self.is_owned_by_app(&object["Labels"]) && !is_used {
                    self.diagnostics.push(Diagnostic::unused_object(section, name));
                }
            }
        }
    }
}

fn not_imported_message(field: &str, value: &Value) -> String {
    format!(
        "{field} is {} on Docker, and is not carried",
        truncate_with_ellipsis(&value.to_string(), MAX_DISPLAYED_VALUE_CHARS)
    )
}

/// Removes the labels that Docker's own tools add.
fn user_labels(mut labels: Vec<(String, String)>) -> Vec<(String, String)> {
    let tool_prefixes = ["com.docker.stack.", "com.docker.compose.", "com.docker.volume.anonymous"];
    labels.retain(|(key, _)| !tool_prefixes.iter().any(|prefix| key.starts_with(prefix)));
    labels
}
