//! Lists the gRPC definitions as lines: RPCs, fields, enum values, and reserved numbers and names.

use std::fs;
use std::path::{Path, PathBuf};

use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{
    DescriptorProto, EnumDescriptorProto, FieldDescriptorProto, ServiceDescriptorProto,
};

use crate::lists::{BuildArtifacts, LineSet};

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
