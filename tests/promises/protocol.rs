//! Lists the gRPC definitions as lines: RPCs, fields, enum values, and reserved numbers and names. Also checks
//! that older managers cannot silently ignore a new field of a request.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{
    DescriptorProto, EnumDescriptorProto, FieldDescriptorProto, ServiceDescriptorProto,
};
use protox::prost_reflect::{DescriptorPool, FieldDescriptor, MessageDescriptor};

use crate::lists::{BuildArtifacts, LISTS, LineSet};

/// New fields of released requests that need no `since`, because a request still has the right effect on a manager that
/// ignores them. Each entry is a field's full name, with the reason in a comment.
const SAFE_TO_IGNORE: &[&str] = &[
    // The part still gets its backup, and the response names the other members.
    "cluster.control.v1.BackUpVolumeRequest.alone",
    // The proposal makes the same changes, and only its Compose files are not stored.
    "cluster.control.v1.ChangeSet.source",
    // The response then has no entries, not even the directory itself.
    "cluster.control.v1.CopyFiles.list",
    // A first connection may then arrive before a worker knows the task.
    "cluster.control.v1.ListTasksRequest.await_endpoints",
    // The list then lacks one kind of problem.
    "cluster.control.v1.ListRoutesRequest.with_responses",
];

pub fn lines(build: &BuildArtifacts) -> LineSet {
    let mut files = Vec::new();
    collect_proto_files(&build.proto_dir, &mut files);
    let set = protox::compile(&files, [&build.proto_dir]).expect("the definitions compile");
    let mut lines = LineSet::new();
    // Skip protobuf's own well-known types.
    for file in set.file.iter().filter(|file| file.package().starts_with("cluster.")) {
        for service in &file.service {
            add_service(file.package(), service, &mut lines);
        }
        for message in &file.message_type {
            add_message(file.package(), message, &mut lines);
        }
        for values in &file.enum_type {
            add_enum(file.package(), values, &mut lines);
        }
    }
    lines
}

fn collect_proto_files(dir: &Path, files: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(dir).expect("the proto directory") {
        let path = entry.expect("an entry").path();
        if path.is_dir() {
            collect_proto_files(&path, files);
        } else if path.extension().is_some_and(|extension| extension == "proto") {
            files.push(path);
        }
    }
}

fn add_service(package: &str, service: &ServiceDescriptorProto, lines: &mut LineSet) {
    let stream = |streams| if streams { "stream " } else { "" };
    lines.extend(service.method.iter().map(|method| {
        format!(
            "{package}.{}.{}: {}{} -> {}{}",
            service.name(),
            method.name(),
            stream(method.client_streaming()),
            method.input_type(),
            stream(method.server_streaming()),
            method.output_type()
        )
    }));
}

fn add_message(scope: &str, message: &DescriptorProto, lines: &mut LineSet) {
    let name = format!("{scope}.{}", message.name());
    lines.insert(name.clone());
    for field in &message.field {
        lines.insert(format!(
            "{name} {} = {}: {}",
            field.name(),
            field.number(),
            field_type(message, field)
        ));
    }
    let numbers = message.reserved_range.iter().flat_map(|range| range.start()..range.end());
    lines.extend(numbers.map(|number| format!("{name} reserves {number}")));
    lines.extend(message.reserved_name.iter().map(|field| format!("{name} reserves {field}")));
    for inner in message
        .nested_type
        .iter()
        .filter(|inner| !inner.options.as_ref().is_some_and(|o| o.map_entry()))
    {
        add_message(&name, inner, lines);
    }
    for values in &message.enum_type {
        add_enum(&name, values, lines);
    }
}

fn add_enum(scope: &str, values: &EnumDescriptorProto, lines: &mut LineSet) {
    let name = format!("{scope}.{}", values.name());
    lines.extend(
        values.value.iter().map(|value| format!("{name} {} = {}", value.name(), value.number())),
    );
    let numbers = values.reserved_range.iter().flat_map(|range| range.start()..=range.end());
    lines.extend(numbers.map(|number| format!("{name} reserves {number}")));
    lines.extend(values.reserved_name.iter().map(|value| format!("{name} reserves {value}")));
}

/// Returns a field's label and type as they are written in a `.proto` file.
fn field_type(message: &DescriptorProto, field: &FieldDescriptorProto) -> String {
    if let Some(entry) = map_entry(message, field) {
        let [key, value] = [0, 1].map(|index| type_name(&entry.field[index]));
        return format!("map<{key}, {value}>");
    }
    let oneof = field.oneof_index.and_then(|index| usize::try_from(index).ok());
    let oneof = oneof.map_or("", |index| message.oneof_decl[index].name());
    match (field.label(), field.proto3_optional(), oneof) {
        (Label::Repeated, ..) => format!("repeated {}", type_name(field)),
        (_, true, _) => format!("optional {}", type_name(field)),
        (_, false, "") => type_name(field),
        (_, false, oneof) => format!("{} of {oneof}", type_name(field)),
    }
}

/// Returns the entry message of a map field, or `None` for other fields.
pub fn map_entry<'a>(
    message: &'a DescriptorProto,
    field: &FieldDescriptorProto,
) -> Option<&'a DescriptorProto> {
    let name = field.type_name().rsplit('.').next()?;
    message.nested_type.iter().find(|inner| {
        inner.name() == name && inner.options.as_ref().is_some_and(|options| options.map_entry())
    })
}

fn type_name(field: &FieldDescriptorProto) -> String {
    match field.r#type() {
        Type::Message | Type::Enum => field.type_name().trim_start_matches('.').to_owned(),
        plain => plain.as_str_name().trim_start_matches("TYPE_").to_lowercase(),
    }
}

/// Returns the fields that were added to the API's released requests, at any depth, and whose `since` does not name a
/// new release.
fn unmarked_request_fields(pool: &DescriptorPool, released: &LineSet) -> BTreeSet<String> {
    let is_released = |prefix: String| released.iter().any(|line| line.starts_with(&prefix));
    let since = pool.get_extension_by_name("cluster.types.v1.since").expect("the option");
    let releases = pool.get_enum_by_name("cluster.types.v1.Release").expect("the enum");
    let is_marked = |field: &FieldDescriptor| {
        let number = field.options().get_extension(&since).as_enum_number().unwrap_or(0);
        let release = releases.get_value(number).expect("a release");
        !is_released(format!("{} {} = ", releases.full_name(), release.name()))
    };
    let api = pool.get_service_by_name("cluster.control.v1.Control").expect("the API");
    let methods = api.methods().filter(|method| is_released(format!("{}: ", method.full_name())));
    let mut pending: Vec<MessageDescriptor> = methods.map(|method| method.input()).collect();
    let (mut visited, mut unmarked) = (BTreeSet::new(), BTreeSet::new());
    while let Some(message) = pending.pop() {
        if !visited.insert(message.full_name().to_owned()) {
            continue;
        }
        for field in message.fields() {
            if message.is_map_entry()
                || is_released(format!("{} {} = ", message.full_name(), field.name()))
            {
                pending.extend(field.kind().as_message().cloned());
            } else if !is_marked(&field) {
                unmarked.insert(field.full_name().to_owned());
            }
        }
    }
    unmarked
}

#[test]
fn new_request_fields_have_since_or_are_safe_to_ignore() {
    let (proto_dir, mut files) =
        (Path::new(env!("CARGO_MANIFEST_DIR")).join("../proto"), Vec::new());
    collect_proto_files(&proto_dir, &mut files);
    let mut compiler = protox::Compiler::new([&proto_dir]).expect("the proto directory");
    compiler.open_files(&files).expect("the definitions compile");
    let released: LineSet = LISTS[0].recorded().into_iter().flat_map(|(_, lines)| lines).collect();
    let mut unmarked = unmarked_request_fields(&compiler.descriptor_pool(), &released);
    unmarked.retain(|field| !SAFE_TO_IGNORE.contains(&field.as_str()));
    assert!(
        unmarked.is_empty(),
        "Older managers would silently ignore these fields. Give each the option `since` with the next release, or \
         list it in `SAFE_TO_IGNORE`: {unmarked:#?}"
    );
}
