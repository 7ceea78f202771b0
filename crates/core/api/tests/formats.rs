//! Pins oxetcd's own gRPC services, which clients and peers of other releases use.

use api::pb::DESCRIPTORS;
use prost::Message as _;
use prost_types::field_descriptor_proto::Label;
use prost_types::{DescriptorProto, EnumDescriptorProto, FileDescriptorSet};

const RELEASE_0_1_0: &str = include_str!("../testdata/v0.1.0/oxetcdpb.txt");

fn describe_enum(scope: &str, item: &EnumDescriptorProto, lines: &mut Vec<String>) {
    for value in &item.value {
        lines.push(format!("{scope}.{}.{} = {}", item.name(), value.name(), value.number()));
    }
}

fn describe_message(scope: &str, message: &DescriptorProto, lines: &mut Vec<String>) {
    let name = format!("{scope}.{}", message.name());

    for field in &message.field {
        let label = if field.label() == Label::Repeated { "repeated " } else { "" };
        let kind = field.type_name.as_deref().unwrap_or(field.r#type().as_str_name());
        lines.push(format!("{name}.{} = {}: {label}{kind}", field.name(), field.number()));
    }

    for nested in &message.nested_type {
        describe_message(&name, nested, lines);
    }
    for nested in &message.enum_type {
        describe_enum(&name, nested, lines);
    }
}

/// Returns a line for each method, field and enum value of the package `oxetcdpb`.
fn describe_package() -> Vec<String> {
    let files = FileDescriptorSet::decode(DESCRIPTORS).unwrap().file;

    let mut lines = Vec::new();
    for file in files.iter().filter(|file| file.package() == "oxetcdpb") {
        let package = file.package();
        for service in &file.service {
            for method in &service.method {
                let path = format!("/{package}.{}/{}", service.name(), method.name());
                lines.push(format!("{path}: {} -> {}", method.input_type(), method.output_type()));
            }
        }

        for message in &file.message_type {
            describe_message(package, message, &mut lines);
        }
        for item in &file.enum_type {
            describe_enum(package, item, &mut lines);
        }
    }
    lines
}

#[test]
fn methods_and_fields_of_0_1_0_are_unchanged() {
    let present = describe_package();

    for line in RELEASE_0_1_0.lines() {
        let is_kept = present.iter().any(|kept| kept == line);
        assert!(is_kept, "{line:?} is not among these:\n{}", present.join("\n"));
    }
}
