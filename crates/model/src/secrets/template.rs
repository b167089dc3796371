//! Placeholders, which each task gets with what it is in their place: in configs, and in the host name, environment
//! and binds of containers.
//!
//! Placeholders are Docker's, `{{.Task.Slot}}` for example, without conditions and loops: those need a language, and
//! a program in the container that reads one does it better.
//!
//! `apply` checks templates and host names against the placeholders that all releases know. Newer ones are filled in
//! where no command is judged by them: in the environment and in binds.

use crate::node::Node;
use crate::service::Service;
use crate::spec::{ContainerSpec, Mount, MountKind};
use crate::state::State;
use crate::task::Task;

use super::{FileKind, FileUse};

const EXAMPLES: &str = "use for example {{.Service.Name}}, {{.Task.Slot}}, {{.Node.Hostname}}, \
                        {{.Node.Labels.zone}}, {{env \"X\"}} or {{secret \"name\"}}";
/// What a template may grow to.
const BYTES_MAX: usize = 4 << 20;
/// The longest that the kernel takes.
const HOSTNAME_MAX: usize = 63;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Piece<'a> {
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

/// A task that gets the file.
#[derive(Clone, Copy)]
pub struct TemplateReader<'a> {
    pub state: &'a State,
    pub service: &'a Service,
    pub task: &'a Task,
    pub node: &'a Node,
}

/// What is wrong with it by itself, with the line.
pub fn check(content: &[u8]) -> Result<(), String> {
    pieces(content).map(drop)
}

/// Whether a container with these settings can have it: what it names must be there.
pub fn check_for(content: &[u8], container: &ContainerSpec) -> Result<(), String> {
    for part in pieces(content)? {
        match part {
            Piece::Variable(name) if variable(container, name).is_none() => {
                return Err(format!("the service has no variable {name}; add --env {name}=…"));
            }
            Piece::File(kind, name) if given(container, kind, name).is_none() => {
                let kind = kind.name();
                return Err(format!("the service does not use {kind} {name}; add --{kind} {name}"));
            }
            _ => {}
        }
    }
    Ok(())
}

/// The bytes for one task. None where something it names is gone.
pub fn fill(content: &[u8], reader: TemplateReader<'_>) -> Option<Vec<u8>> {
    let TemplateReader { state, service, task, node } = reader;
    let container = &service.task_spec(task.revision)?.container;
    let mut filled = Vec::new();
    for part in pieces(content).ok()? {
        let text = match part {
            Piece::Text(text) => text.to_owned(),
            Piece::Variable(name) => {
                with_own(variable(container, name)?, |piece| own(piece, service, task, node))
            }
            Piece::File(kind, name) => {
                let using = given(container, kind, name)?;
                let file = state.file(kind, name).filter(|file| file.id == using.file)?;
                filled.extend(file.contents.get(&using.version)?.expose());
                continue;
            }
            piece => own(piece, service, task, node)?,
        };
        filled.extend(text.as_bytes());
        if filled.len() > BYTES_MAX {
            return None;
        }
    }
    Some(filled)
}

/// What a task, its service and its node are.
fn own(piece: Piece<'_>, service: &Service, task: &Task, node: &Node) -> Option<String> {
    Some(match piece {
        Piece::ServiceName => service.spec.name.clone(),
        Piece::ServiceId => service.id.to_string(),
        Piece::TaskName => format!("{}.{}", service.spec.name, task.slot),
        Piece::TaskSlot => task.slot.to_string(),
        Piece::TaskId => task.id.to_string(),
        Piece::NodeName => node.name.clone(),
        Piece::NodeId => node.id.to_string(),
        Piece::NodeLabel(name) => {
            let told = || node.description.labels.get(name);
            node.spec.labels.get(name).or_else(told).cloned().unwrap_or_default()
        }
        Piece::NodeOs => node.description.os.clone(),
        Piece::NodeArchitecture => as_the_kernel_says(&node.description.arch).to_owned(),
        Piece::ServiceLabel(name) => service.spec.labels.get(name).cloned().unwrap_or_default(),
        Piece::Text(_) | Piece::Variable(_) | Piece::File(..) => return None,
    })
}

/// Swarm has the name from there, images that of Go.
fn as_the_kernel_says(arch: &str) -> &str {
    match arch {
        "amd64" => "x86_64",
        "arm64" => "aarch64",
        "386" => "i686",
        "arm" => "armv7l",
        other => other,
    }
}

/// A text with what `value` says in place of what it knows. Others are templates of the program that reads them.
fn with_own(text: &str, value: impl Fn(Piece<'_>) -> Option<String>) -> String {
    let (mut filled, mut rest) = (String::with_capacity(text.len()), text);
    while let Some((before, after)) = rest.split_once("{{") {
        filled.push_str(before);
        let known = after.split_once("}}").and_then(|(inside, later)| {
            let inside = inside.trim();
            let value = value(placeholder(inside).or_else(|| newer(inside))?)?;
            Some((value, later))
        });
        match known {
            Some((value, later)) => {
                filled.push_str(&value);
                rest = later;
            }
            None => {
                filled.push_str("{{");
                rest = after;
            }
        }
    }
    filled + rest
}

/// A host name as some task would have it.
pub fn sample(text: &str) -> String {
    with_own(text, |piece| match piece {
        Piece::Text(_) | Piece::Variable(_) | Piece::File(..) => None,
        Piece::NodeOs | Piece::NodeArchitecture | Piece::ServiceLabel(_) => None,
        _ => Some("1".to_owned()),
    })
}

/// The same for a variable or the source of a bind.
pub fn sample_variable(text: &str) -> String {
    with_own(text, |piece| match piece {
        Piece::Text(_) | Piece::Variable(_) | Piece::File(..) => None,
        _ => Some("1".to_owned()),
    })
}

/// What a template names of the service that uses it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Named<'a> {
    Variable(&'a str),
    File(FileKind, &'a str),
}

/// A template with what `other` says in place of the placeholders that name something.
pub fn renamed(template: &str, mut other: impl FnMut(Named<'_>) -> Option<String>) -> String {
    let (mut text, mut rest) = (String::with_capacity(template.len()), template);
    while let Some((before, after)) = rest.split_once("{{") {
        text.push_str(before);
        let new = after.split_once("}}").and_then(|(inside, later)| {
            let new = match placeholder(inside.trim())? {
                Piece::Variable(name) => other(Named::Variable(name)),
                Piece::File(kind, name) => other(Named::File(kind, name)),
                _ => None,
            };
            Some((new?, later))
        });
        match new {
            Some((new, later)) => {
                text.push_str(&new);
                rest = later;
            }
            None => {
                text.push_str("{{");
                rest = after;
            }
        }
    }
    text + rest
}

/// The container of one task, if its service's has placeholders in its host name, environment or binds.
pub fn container_of(service: &Service, task: &Task, node: &Node) -> Option<ContainerSpec> {
    let container = &service.task_spec(task.revision)?.container;
    let bind = |mount: &Mount| match &mount.kind {
        MountKind::Bind { source } => source.contains("{{"),
        MountKind::Volume { .. } | MountKind::Tmpfs { .. } => false,
    };
    let is_shared = !container.env.iter().any(|(_, value)| value.contains("{{"))
        && !container.hostname.as_ref().is_some_and(|name| name.contains("{{"))
        && !container.mounts.iter().any(bind);
    if is_shared {
        return None;
    }
    let fill = |text: &str| with_own(text, |piece| own(piece, service, task, node));
    let mut filled = container.clone();
    filled.env.iter_mut().for_each(|(_, value)| *value = fill(value));
    // Of a label that the node lacks nothing may be left: then it is called as others are.
    let name = filled.hostname.map(|name| as_hostname(&fill(&name)));
    filled.hostname = name.filter(|name| !name.is_empty());
    for mount in &mut filled.mounts {
        if let MountKind::Bind { source } = &mut mount.kind {
            *source = fill(source);
        }
    }
    Some(filled)
}

/// Labels may have any text, and several names in a row more than a host name has room for.
fn as_hostname(text: &str) -> String {
    let plain = |c: char| if c.is_ascii_alphanumeric() || "._".contains(c) { c } else { '-' };
    let name: String = text.chars().map(plain).take(HOSTNAME_MAX).collect();
    name.trim_matches(['-', '.', '_']).to_owned()
}

fn variable<'a>(container: &'a ContainerSpec, name: &str) -> Option<&'a str> {
    let mut set = container.env.iter().rev();
    set.find(|(known, _)| known == name).map(|(_, value)| value.as_str())
}

fn given<'a>(container: &'a ContainerSpec, kind: FileKind, name: &str) -> Option<&'a FileUse> {
    container.options.files.iter().find(|using| using.kind == kind && using.name == name)
}

fn pieces(content: &[u8]) -> Result<Vec<Piece<'_>>, String> {
    let text = std::str::from_utf8(content).map_err(|_| "a template is text in UTF-8")?;
    let (mut pieces, mut rest) = (Vec::new(), text);
    while let Some((before, after)) = rest.split_once("{{") {
        pieces.push(Piece::Text(before));
        let line = text[..text.len() - after.len()].lines().count();
        let refuse = |inside: &str| {
            let shown: String = inside.chars().take(40).collect();
            format!("line {line}: {{{{{shown}}}}} is no placeholder; {EXAMPLES}")
        };
        let (inside, later) = after.split_once("}}").ok_or_else(|| refuse(after))?;
        pieces.push(placeholder(inside.trim()).ok_or_else(|| refuse(inside))?);
        rest = later;
    }
    pieces.push(Piece::Text(rest));
    Ok(pieces)
}

fn placeholder(text: &str) -> Option<Piece<'_>> {
    if let Some(label) = text.strip_prefix(".Node.Labels.") {
        return (!label.is_empty() && !label.contains(char::is_whitespace))
            .then_some(Piece::NodeLabel(label));
    }
    Some(match text {
        ".Service.Name" => Piece::ServiceName,
        ".Service.ID" => Piece::ServiceId,
        ".Task.Name" => Piece::TaskName,
        ".Task.Slot" => Piece::TaskSlot,
        ".Task.ID" => Piece::TaskId,
        ".Node.Hostname" => Piece::NodeName,
        ".Node.ID" => Piece::NodeId,
        _ => {
            let (function, name) = text.split_once(char::is_whitespace)?;
            let name = name.trim().strip_prefix('"')?.strip_suffix('"')?;
            match function {
                _ if name.is_empty() || name.contains('"') => return None,
                "env" => Piece::Variable(name),
                "secret" => Piece::File(FileKind::Secret, name),
                "config" => Piece::File(FileKind::Config, name),
                _ => return None,
            }
        }
    })
}

/// Those that `apply` does not know.
fn newer(text: &str) -> Option<Piece<'_>> {
    match text {
        ".Node.Platform.OS" => Some(Piece::NodeOs),
        ".Node.Platform.Architecture" => Some(Piece::NodeArchitecture),
        _ => {
            let label = text.strip_prefix(".Service.Labels.")?;
            let is_one = !label.is_empty() && !label.contains(char::is_whitespace);
            is_one.then_some(Piece::ServiceLabel(label))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// What earlier releases refused stays refused: managers of both apply the same commands.
    #[test]
    fn newer_placeholders_are_for_variables_alone() {
        for text in
            ["{{.Node.Platform.OS}}", "{{.Node.Platform.Architecture}}", "{{ .Service.Labels.a }}"]
        {
            assert_eq!(sample_variable(text), "1");
            assert_eq!(sample(text), text);
            assert!(check(text.as_bytes()).is_err());
        }
    }

    #[test]
    fn what_a_template_names_may_get_another_name() {
        let text = "{{.Task.Slot}} {{secret \"a\"}} {{ config \"b\" }} {{env \"X\"}} {{";
        let new = renamed(text, |named| match named {
            Named::File(FileKind::Secret, "a") => Some("{{secret \"shop_a\"}}".to_owned()),
            Named::Variable("X") => Some(String::new()),
            _ => None,
        });
        assert_eq!(new, "{{.Task.Slot}} {{secret \"shop_a\"}} {{ config \"b\" }}  {{");
    }

    #[test]
    fn placeholders_are_dockers() {
        let text = b"a {{.Task.Slot}}{{ env \"X\" }}{{secret \"pw\"}}\n{{.Node.Labels.zone}}";
        let found = pieces(text).unwrap();
        let wanted = [
            Piece::Text("a "),
            Piece::TaskSlot,
            Piece::Text(""),
            Piece::Variable("X"),
            Piece::Text(""),
            Piece::File(FileKind::Secret, "pw"),
            Piece::Text("\n"),
            Piece::NodeLabel("zone"),
            Piece::Text(""),
        ];
        assert_eq!(found, wanted);
    }

    #[test]
    fn templates_of_others_stay_as_they_are() {
        assert_eq!(
            sample("{{.Task.Slot}}-{{ .Level }}-{{secret \"x\"}}"),
            "1-{{ .Level }}-{{secret \"x\"}}"
        );
        assert_eq!(sample("{{ {{.Node.Labels.a}}"), "{{ 1");
        assert_eq!(sample("{{"), "{{");
    }

    #[test]
    fn a_hostname_is_one_whatever_is_filled_in() {
        assert_eq!(as_hostname("rack 7_a.x-"), "rack-7_a.x");
        assert_eq!(as_hostname(&"ab".repeat(50)).len(), HOSTNAME_MAX);
    }

    #[test]
    fn what_is_no_placeholder_is_named_with_its_line() {
        for text in ["{{if .X}}", "{{.Task.Slots}}", "{{env X}}", "{{", "{{secret \"\"}}", "{{}}"] {
            let refusal = check(format!("one\ntwo {text}").as_bytes()).unwrap_err();
            assert!(refusal.contains("line 2") && refusal.contains("{{.Task.Slot}}"), "{refusal}");
        }
        assert!(check(b"\xff").is_err());
    }
}
