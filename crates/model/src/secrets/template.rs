//! Template placeholders, which are expanded for each task. They can appear in configs, and in the host name,
//! environment and bind mounts of a container.
//!
//! The syntax is Docker's, for example `{{.Task.Slot}}`, but without conditionals and loops. These would need a full
//! template language, which is better left to a program in the container.
//!
//! Managers of all releases must accept the same commands, so `apply` validates templates and host names only against
//! the placeholders that all releases support. Newer placeholders are expanded only in the environment and in bind
//! mounts, where they cannot affect whether a command is accepted.

use crate::node::Node;
use crate::service::Service;
use crate::spec::{ContainerSpec, Mount, MountKind};
use crate::state::State;
use crate::task::Task;

use super::{FileKind, FileReference};

const EXAMPLES: &str = "use for example {{.Service.Name}}, {{.Task.Slot}}, {{.Node.Hostname}}, \
                        {{.Node.Labels.zone}}, {{env \"X\"}} or {{secret \"name\"}}";
/// Maximum size of a rendered template.
const RENDERED_BYTES_MAX: usize = 4 << 20;
/// Maximum length of a host name that the kernel accepts.
const HOSTNAME_MAX: usize = 63;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TemplateToken<'a> {
    Text(&'a str),
    ServiceName,
    ServiceId,
    TaskName,
    TaskSlot,
    TaskId,
    NodeName,
    NodeId,
    NodeLabel(&'a str),
    NodeOs,
    NodeArchitecture,
    ServiceLabel(&'a str),
    Variable(&'a str),
    File(FileKind, &'a str),
}

/// The task for which a template is rendered, and the objects that its placeholders can refer to.
#[derive(Clone, Copy)]
pub struct TemplateContext<'a> {
    pub state: &'a State,
    pub service: &'a Service,
    pub task: &'a Task,
    pub node: &'a Node,
}

/// Checks the syntax of a template. An error includes the line number.
pub fn check(content: &[u8]) -> Result<(), String> {
    tokenize(content).map(drop)
}

/// Checks that the container has every variable, secret and config that the template refers to.
pub fn check_references(content: &[u8], container: &ContainerSpec) -> Result<(), String> {
    for token in tokenize(content)? {
        match token {
            TemplateToken::Variable(name) if find_variable(container, name).is_none() => {
                return Err(format!("the service has no variable {name}; add --env {name}=…"));
            }
            TemplateToken::File(kind, name) if find_file(container, kind, name).is_none() => {
                let kind = kind.name();
                return Err(format!("the service does not use {kind} {name}; add --{kind} {name}"));
            }
            _ => {}
        }
    }
    Ok(())
}

/// Renders a template for one task. Returns `None` if an object that it refers to no longer exists.
pub fn render(content: &[u8], context: TemplateContext<'_>) -> Option<Vec<u8>> {
    let TemplateContext { state, service, task, node } = context;
    let container = &service.task_spec(task.revision)?.container;
    let mut rendered = Vec::new();
    for token in tokenize(content).ok()? {
        let text = match token {
            TemplateToken::Text(text) => text.to_owned(),
            TemplateToken::Variable(name) => {
                expand_placeholders(find_variable(container, name)?, |token| {
                    property_value(token, service, task, node)
                })
            }
            TemplateToken::File(kind, name) => {
                let reference = find_file(container, kind, name)?;
                let file = state.file(kind, name).filter(|file| file.id == reference.file)?;
                rendered.extend(file.contents.get(&reference.version)?.expose());
                continue;
            }
            token => property_value(token, service, task, node)?,
        };
        rendered.extend(text.as_bytes());
        if rendered.len() > RENDERED_BYTES_MAX {
            return None;
        }
    }
    Some(rendered)
}

/// Returns the value of a placeholder for a property of the task, its service or its node.
fn property_value(
    token: TemplateToken<'_>,
    service: &Service,
    task: &Task,
    node: &Node,
) -> Option<String> {
    Some(match token {
        TemplateToken::ServiceName => service.spec.name.clone(),
        TemplateToken::ServiceId => service.id.to_string(),
        TemplateToken::TaskName => format!("{}.{}", service.spec.name, task.slot),
        TemplateToken::TaskSlot => task.slot.to_string(),
        TemplateToken::TaskId => task.id.to_string(),
        TemplateToken::NodeName => node.name.clone(),
        TemplateToken::NodeId => node.id.to_string(),
        TemplateToken::NodeLabel(name) => {
            let worker_label = || node.description.labels.get(name);
            node.spec.labels.get(name).or_else(worker_label).cloned().unwrap_or_default()
        }
        TemplateToken::NodeOs => node.description.os.clone(),
        TemplateToken::NodeArchitecture => kernel_arch_name(&node.description.arch).to_owned(),
        TemplateToken::ServiceLabel(name) => {
            service.spec.labels.get(name).cloned().unwrap_or_default()
        }
        TemplateToken::Text(_) | TemplateToken::Variable(_) | TemplateToken::File(..) => {
            return None;
        }
    })
}

/// Converts Go's name of an architecture, which images use, to the kernel's name, which Swarm uses.
fn kernel_arch_name(arch: &str) -> &str {
    match arch {
        "amd64" => "x86_64",
        "arm64" => "aarch64",
        "386" => "i686",
        "arm" => "armv7l",
        other => other,
    }
}

/// Replaces each placeholder for which `resolve` returns a value. Other placeholders are kept, because they may be
/// meant for the program that reads the text.
fn expand_placeholders(
    text: &str,
    resolve: impl Fn(TemplateToken<'_>) -> Option<String>,
) -> String {
    let (mut rendered, mut rest) = (String::with_capacity(text.len()), text);
    while let Some((before, after)) = rest.split_once("{{") {
        rendered.push_str(before);
        let resolved = after.split_once("}}").and_then(|(inside, tail)| {
            let inside = inside.trim();
            let value =
                resolve(parse_placeholder(inside).or_else(|| parse_newer_placeholder(inside))?)?;
            Some((value, tail))
        });
        match resolved {
            Some((value, tail)) => {
                rendered.push_str(&value);
                rest = tail;
            }
            None => {
                rendered.push_str("{{");
                rest = after;
            }
        }
    }
    rendered + rest
}

/// Expands a host name template with sample values, for validation.
pub fn expand_sample_hostname(text: &str) -> String {
    expand_placeholders(text, |token| match token {
        TemplateToken::Text(_) | TemplateToken::Variable(_) | TemplateToken::File(..) => None,
        TemplateToken::NodeOs
        | TemplateToken::NodeArchitecture
        | TemplateToken::ServiceLabel(_) => None,
        _ => Some("1".to_owned()),
    })
}

/// Expands an environment variable or the source of a bind mount with sample values, for validation.
pub fn expand_sample_variable(text: &str) -> String {
    expand_placeholders(text, |token| match token {
        TemplateToken::Text(_) | TemplateToken::Variable(_) | TemplateToken::File(..) => None,
        _ => Some("1".to_owned()),
    })
}

/// A variable, secret or config of the service that a template refers to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TemplateReference<'a> {
    Variable(&'a str),
    File(FileKind, &'a str),
}

/// Returns the template with each reference replaced by the text that `replacement` returns for it, if any.
pub fn replace_references(
    template: &str,
    mut replacement: impl FnMut(TemplateReference<'_>) -> Option<String>,
) -> String {
    let (mut text, mut rest) = (String::with_capacity(template.len()), template);
    while let Some((before, after)) = rest.split_once("{{") {
        text.push_str(before);
        let replaced = after.split_once("}}").and_then(|(inside, tail)| {
            let new = match parse_placeholder(inside.trim())? {
                TemplateToken::Variable(name) => replacement(TemplateReference::Variable(name)),
                TemplateToken::File(kind, name) => replacement(TemplateReference::File(kind, name)),
                _ => None,
            };
            Some((new?, tail))
        });
        match replaced {
            Some((new, tail)) => {
                text.push_str(&new);
                rest = tail;
            }
            None => {
                text.push_str("{{");
                rest = after;
            }
        }
    }
    text + rest
}

/// Returns the task's container spec with the placeholders in its host name, environment and bind mounts expanded.
/// Returns `None` if there are no placeholders.
pub fn render_container(service: &Service, task: &Task, node: &Node) -> Option<ContainerSpec> {
    let container = &service.task_spec(task.revision)?.container;
    let is_templated_bind = |mount: &Mount| match &mount.kind {
        MountKind::Bind { source } => source.contains("{{"),
        MountKind::Volume { .. } | MountKind::Tmpfs { .. } => false,
    };
    let is_literal = !container.env.iter().any(|(_, value)| value.contains("{{"))
        && !container.hostname.as_ref().is_some_and(|name| name.contains("{{"))
        && !container.mounts.iter().any(is_templated_bind);
    if is_literal {
        return None;
    }
    let expand =
        |text: &str| expand_placeholders(text, |token| property_value(token, service, task, node));
    let mut rendered = container.clone();
    rendered.env.iter_mut().for_each(|(_, value)| *value = expand(value));
    // The name may be empty if the node lacks a label. The container then gets the default host name.
    let name = rendered.hostname.map(|name| sanitize_hostname(&expand(&name)));
    rendered.hostname = name.filter(|name| !name.is_empty());
    for mount in &mut rendered.mounts {
        if let MountKind::Bind { source } = &mut mount.kind {
            *source = expand(source);
        }
    }
    Some(rendered)
}

/// Turns a text into a valid host name. This is needed because label values may contain any character, and several
/// placeholders together may be too long.
fn sanitize_hostname(text: &str) -> String {
    let sanitize = |c: char| if c.is_ascii_alphanumeric() || "._".contains(c) { c } else { '-' };
    let name: String = text.chars().map(sanitize).take(HOSTNAME_MAX).collect();
    name.trim_matches(['-', '.', '_']).to_owned()
}

fn find_variable<'a>(container: &'a ContainerSpec, name: &str) -> Option<&'a str> {
    let mut env = container.env.iter().rev();
    env.find(|(key, _)| key == name).map(|(_, value)| value.as_str())
}

fn find_file<'a>(
    container: &'a ContainerSpec,
    kind: FileKind,
    name: &str,
) -> Option<&'a FileReference> {
    container
        .options
        .files
        .iter()
        .find(|reference| reference.kind == kind && reference.name == name)
}

fn tokenize(content: &[u8]) -> Result<Vec<TemplateToken<'_>>, String> {
    let text = std::str::from_utf8(content).map_err(|_| "a template is text in UTF-8")?;
    let (mut tokens, mut rest) = (Vec::new(), text);
    while let Some((before, after)) = rest.split_once("{{") {
        tokens.push(TemplateToken::Text(before));
        let line = text[..text.len() - after.len()].lines().count();
        let error = |inside: &str| {
            let excerpt: String = inside.chars().take(40).collect();
            format!("line {line}: {{{{{excerpt}}}}} is no placeholder; {EXAMPLES}")
        };
        let (inside, tail) = after.split_once("}}").ok_or_else(|| error(after))?;
        tokens.push(parse_placeholder(inside.trim()).ok_or_else(|| error(inside))?);
        rest = tail;
    }
    tokens.push(TemplateToken::Text(rest));
    Ok(tokens)
}

fn parse_placeholder(text: &str) -> Option<TemplateToken<'_>> {
    if let Some(label) = text.strip_prefix(".Node.Labels.") {
        return (!label.is_empty() && !label.contains(char::is_whitespace))
            .then_some(TemplateToken::NodeLabel(label));
    }
    Some(match text {
        ".Service.Name" => TemplateToken::ServiceName,
        ".Service.ID" => TemplateToken::ServiceId,
        ".Task.Name" => TemplateToken::TaskName,
        ".Task.Slot" => TemplateToken::TaskSlot,
        ".Task.ID" => TemplateToken::TaskId,
        ".Node.Hostname" => TemplateToken::NodeName,
        ".Node.ID" => TemplateToken::NodeId,
        _ => {
            let (function, name) = text.split_once(char::is_whitespace)?;
            let name = name.trim().strip_prefix('"')?.strip_suffix('"')?;
            match function {
                _ if name.is_empty() || name.contains('"') => return None,
                "env" => TemplateToken::Variable(name),
                "secret" => TemplateToken::File(FileKind::Secret, name),
                "config" => TemplateToken::File(FileKind::Config, name),
                _ => return None,
            }
        }
    })
}

/// Parses the placeholders that not all releases support, and that `apply` therefore does not accept.
fn parse_newer_placeholder(text: &str) -> Option<TemplateToken<'_>> {
    match text {
        ".Node.Platform.OS" => Some(TemplateToken::NodeOs),
        ".Node.Platform.Architecture" => Some(TemplateToken::NodeArchitecture),
        _ => {
            let label = text.strip_prefix(".Service.Labels.")?;
            let is_label = !label.is_empty() && !label.contains(char::is_whitespace);
            is_label.then_some(TemplateToken::ServiceLabel(label))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Templates that older releases rejected must still be rejected, because old and new managers apply the same
    /// commands.
    #[test]
    fn newer_placeholders_expand_only_in_variables() {
        for text in
            ["{{.Node.Platform.OS}}", "{{.Node.Platform.Architecture}}", "{{ .Service.Labels.a }}"]
        {
            assert_eq!(expand_sample_variable(text), "1");
            assert_eq!(expand_sample_hostname(text), text);
            assert!(check(text.as_bytes()).is_err());
        }
    }

    #[test]
    fn references_can_be_replaced() {
        let text = "{{.Task.Slot}} {{secret \"a\"}} {{ config \"b\" }} {{env \"X\"}} {{";
        let new = replace_references(text, |reference| match reference {
            TemplateReference::File(FileKind::Secret, "a") => {
                Some("{{secret \"shop_a\"}}".to_owned())
            }
            TemplateReference::Variable("X") => Some(String::new()),
            _ => None,
        });
        assert_eq!(new, "{{.Task.Slot}} {{secret \"shop_a\"}} {{ config \"b\" }}  {{");
    }

    #[test]
    fn docker_placeholders_are_tokenized() {
        let text = b"a {{.Task.Slot}}{{ env \"X\" }}{{secret \"pw\"}}\n{{.Node.Labels.zone}}";
        let tokens = tokenize(text).unwrap();
        let expected = [
            TemplateToken::Text("a "),
            TemplateToken::TaskSlot,
            TemplateToken::Text(""),
            TemplateToken::Variable("X"),
            TemplateToken::Text(""),
            TemplateToken::File(FileKind::Secret, "pw"),
            TemplateToken::Text("\n"),
            TemplateToken::NodeLabel("zone"),
            TemplateToken::Text(""),
        ];
        assert_eq!(tokens, expected);
    }

    #[test]
    fn unknown_placeholders_are_kept() {
        assert_eq!(
            expand_sample_hostname("{{.Task.Slot}}-{{ .Level }}-{{secret \"x\"}}"),
            "1-{{ .Level }}-{{secret \"x\"}}"
        );
        assert_eq!(expand_sample_hostname("{{ {{.Node.Labels.a}}"), "{{ 1");
        assert_eq!(expand_sample_hostname("{{"), "{{");
    }

    #[test]
    fn rendered_hostname_is_always_valid() {
        assert_eq!(sanitize_hostname("rack 7_a.x-"), "rack-7_a.x");
        assert_eq!(sanitize_hostname(&"ab".repeat(50)).len(), HOSTNAME_MAX);
    }

    #[test]
    fn invalid_placeholder_is_reported_with_its_line() {
        for text in ["{{if .X}}", "{{.Task.Slots}}", "{{env X}}", "{{", "{{secret \"\"}}", "{{}}"] {
            let error = check(format!("one\ntwo {text}").as_bytes()).unwrap_err();
            assert!(error.contains("line 2") && error.contains("{{.Task.Slot}}"), "{error}");
        }
        assert!(check(b"\xff").is_err());
    }
}
