//! From an application's files, read again, to its findings.
//!
//! `stack deploy` stops at the first thing that it refuses. So each refused part is taken out of the tree, and the
//! rest is read again, until the report has them all.

use cluster_compose::stack::Stack;
use cluster_compose::{Node, Problem, SourcePlace, Unset, Value};
use cluster_input::quote::one_line;

use crate::draft::Remark;
use crate::drift::{self, Side};
use crate::files::Origin;
use crate::tree::{block, nearest};
use crate::{
    Application, Draft, Finding, Snapshot, Topic, Weight, layer_files, neighbours, unmounted,
};

const REFUSALS_MAX: usize = 200;

pub struct Review<'a> {
    pub docker: &'a Snapshot,
    /// All applications, with their members.
    pub all: &'a [Application],
    pub draft: &'a Draft,
    pub origin: &'a Origin,
    /// The variables that the files use without having them.
    pub unset: &'a [Unset],
}

impl Review<'_> {
    /// Gives the application the profiles that its containers were started with.
    pub fn choose_profiles(application: &mut Application, root: &Node) {
        application.profiles = drift::profiles(application, root);
    }

    /// For files that cannot even be loaded.
    pub fn refuse(application: &mut Application, message: &str) {
        application.findings = vec![of_reader(application, Weight::NeedsYou, message)];
    }

    /// Gives the application its findings. `read` reads a tree as `stack deploy` does, or returns its refusal.
    pub fn judge(
        &self,
        application: &mut Application,
        root: &Node,
        mut read: impl FnMut(&Node) -> Result<Stack, Problem>,
    ) {
        let is_project = *self.origin == Origin::Project;
        let (stack, refusals) = read_all(root, &mut read);
        let mut remarks = self.draft.remarks.clone();
        remarks.retain(|remark| !(is_project && remark.is_of_tree));
        remarks.extend(self.remark_on_origin());
        let mut of_files: Vec<Finding> =
            refusals.iter().map(|it| of_reader(application, Weight::NeedsYou, it)).collect();
        let mut has_drifted = false;
        if let Some(stack) = &stack {
            let missing = stack.missing.iter().map(|it| (Weight::NeedsYou, it.to_string()));
            let notices = stack.notices.iter().map(|it| match it.at.as_str() {
                "" => (Weight::Note, it.effect.clone()),
                at => (Weight::Difference, format!("{at}: {}", it.effect)),
            });
            of_files.extend(
                missing.chain(notices).map(|(weight, it)| of_reader(application, weight, &it)),
            );
            remarks.extend(neighbours::remarks_on_stack(application, root, stack));
            remarks.extend(layer_files::remarks(application, self.docker, stack, is_project));
            if is_project && let Some((running, tree)) = self.running(&mut read) {
                let (running, files) =
                    (Side { root: &tree, stack: &running }, Side { root, stack });
                let drift = drift::remarks(application, self.docker, running, files);
                has_drifted = drift.iter().any(|it| it.topic == Topic::Drift);
                remarks.extend(drift);
            }
            if is_project {
                unmounted::add_volumes(application, self.docker, root, stack, &mut remarks);
            }
        }
        // Compose may have had them from a shell, and an empty password or path must not move in.
        let weight = if has_drifted { Weight::NeedsYou } else { Weight::Difference };
        let unset = self.unset.iter().map(|it| format!("{}: {}", it.place, it.effect()));
        of_files.extend(unset.map(|it| of_reader(application, weight, &it)));
        remarks.extend(neighbours::remarks(application, self.all, self.docker, root));
        let mut findings: Vec<Finding> =
            remarks.iter().map(|it| of_remark(application, root, it)).collect();
        // The remark on Docker's socket says more than the notice on its line.
        of_files.retain(|notice| {
            let is_there = |it: &Finding| {
                (&it.file, it.line) == (&notice.file, notice.line)
                    && it.topic == Topic::DockerSocket
            };
            notice.blocks || !findings.iter().any(is_there)
        });
        findings.splice(..0, of_files);
        findings.sort_by_key(|it| {
            (std::cmp::Reverse(it.weight), it.file.clone(), it.line, it.text.clone())
        });
        findings.dedup();
        application.findings = findings;
    }

    /// What the containers of a project would be as a stack.
    fn running(
        &self,
        read: &mut impl FnMut(&Node) -> Result<Stack, Problem>,
    ) -> Option<(Stack, Node)> {
        let source = cluster_compose::Source {
            name: "running".to_owned(),
            text: cluster_compose::emit(&self.draft.root),
        };
        let outside =
            cluster_compose::Outside { variables: &|_| None, read: &|_| Err(String::new()) };
        let mut root = cluster_compose::load(&[source], &outside).ok()?.root;
        // Mounts are compared with Docker's own list, so no folder has to be read for them.
        let services = root.map_mut()?.get_mut("services")?.map_mut()?;
        services
            .iter_mut()
            .filter_map(|(_, it)| it.map_mut())
            .for_each(|it| drop(it.remove("volumes")));
        Some((read_all(&root, read).0?, root))
    }

    fn remark_on_origin(&self) -> Option<Remark> {
        match self.origin {
            Origin::Project | Origin::Written => None,
            Origin::Edited => {
                Some(Remark::new(Weight::Note, &[], "you edited this file, so it was kept"))
            }
            Origin::Outdated(fresh) => {
                let text = format!(
                    "you edited this file, so it was kept, but Docker has changed since: compare it with {}, and \
                     copy the first line when they agree",
                    fresh.display()
                );
                Some(Remark::new(Weight::NeedsYou, &[], text))
            }
        }
    }
}

/// The stack without what is refused, if anything is left, and the refusals.
fn read_all(
    root: &Node,
    read: &mut impl FnMut(&Node) -> Result<Stack, Problem>,
) -> (Option<Stack>, Vec<String>) {
    let (mut root, mut refusals, mut gone) = (root.clone(), Vec::new(), Vec::new());
    for _ in 0..REFUSALS_MAX {
        let refusal = match read(&root) {
            Ok(stack) => return (Some(stack), refusals),
            Err(refusal) => refusal,
        };
        let is_cut = cut(&mut root, &refusal.place, &mut gone);
        // A reference to a service that was cut earlier is no mistake in the file.
        if refusal.absent_service.as_ref().is_none_or(|key| !gone.contains(key)) {
            refusals.push(refusal.to_string());
        }
        if !is_cut {
            break;
        }
    }
    refusals.push("the rest is checked once that is changed".to_owned());
    (None, refusals)
}

/// Takes out what begins on a line. `gone` gets the keys of services that go as a whole.
fn cut(root: &mut Node, place: &SourcePlace, gone: &mut Vec<String>) -> bool {
    let is_it = |node: &Node| node.place == *place;
    for (section, objects) in root.map_mut().into_iter().flat_map(|root| root.iter_mut()) {
        let Some(objects) = objects.map_mut() else { continue };
        let is_whole = |node: &Node| {
            is_it(node) || node.map().and_then(|it| it.get("image")).is_some_and(is_it)
        };
        let whole = objects.iter().find(|(_, node)| is_whole(node)).map(|(key, _)| key.to_owned());
        match whole {
            Some(key) if section == "services" => {
                objects.remove(&key);
                gone.push(key);
                return true;
            }
            // Services name it, so something stays in its place.
            Some(key) => objects.put(key, block().flag("external", true).done()),
            None if objects.iter_mut().any(|(_, node)| cut_below(node, &is_it)) => {}
            None => continue,
        }
        return true;
    }
    false
}

fn cut_below(node: &mut Node, is_it: &impl Fn(&Node) -> bool) -> bool {
    match &mut node.value {
        Value::Map(map) => {
            let key = map.iter().find(|(_, node)| is_it(node)).map(|(key, _)| key.to_owned());
            key.and_then(|key| map.remove(&key)).is_some()
                || map.iter_mut().any(|(_, it)| cut_below(it, is_it))
        }
        // An item goes as a whole: without a part it would be refused for that.
        Value::List(items) => {
            let place = items.iter_mut().position(|it| is_it(it) || cut_below(it, is_it));
            place.map(|place| items.remove(place)).is_some()
        }
        _ => false,
    }
}

/// Splits `FILE:LINE: TEXT` into the columns of the report.
fn split_location(message: &str) -> Option<(&str, u32, &str)> {
    message.match_indices(": ").find_map(|(end, _)| {
        let (file, line) = message[..end].rsplit_once(':')?;
        Some((file, line.parse().ok()?, &message[end + 2..]))
    })
}

fn first_file(application: &Application) -> String {
    application.files.first().map(|file| file.display().to_string()).unwrap_or_default()
}

/// A refusal or a notice of `stack deploy`.
fn of_reader(application: &Application, weight: Weight, message: &str) -> Finding {
    let first = first_file(application);
    let (file, line, text) = split_location(message).unwrap_or((&first, 1, message));
    let is_of = |key: &&str| {
        let rest = text.strip_prefix("services.").and_then(|rest| rest.strip_prefix(key));
        rest.is_some_and(|rest| rest.starts_with(['.', ':']))
    };
    let service = application.keys().into_iter().rfind(is_of).map(str::to_owned);
    Finding {
        weight,
        blocks: weight == Weight::NeedsYou,
        service,
        file: file.to_owned(),
        line,
        text: one_line(text),
        topic: Topic::Other,
    }
}

fn of_remark(application: &Application, root: &Node, remark: &Remark) -> Finding {
    let (steps, node) = nearest(root, &remark.path);
    let (file, line) = match steps {
        0 => (first_file(application), 1),
        _ => (node.place.file.to_string(), u32::try_from(node.place.line).unwrap_or(1)),
    };
    let service = match remark.path.as_slice() {
        [section, key, ..] if section == "services" => Some(key.clone()),
        _ => None,
    };
    // The line shows the rest.
    let shown = &remark.path[..remark.path.len().min(steps.clamp(2, 3))];
    let text = match shown.len() {
        0 | 1 => remark.text.clone(),
        _ => format!("{}: {}", shown.join("."), remark.text),
    };
    Finding {
        weight: remark.weight,
        blocks: remark.blocks,
        service,
        file,
        line,
        text: one_line(&text),
        topic: remark.topic.clone(),
    }
}
