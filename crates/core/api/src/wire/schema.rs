//! The field types of every message, read from the built-in descriptors.

use prost::Message as _;
use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{DescriptorProto, FileDescriptorSet};
use std::collections::BTreeMap;
use std::sync::LazyLock;

/// The type of a field, as far as the wire format depends on it.
#[derive(Debug)]
pub enum FieldType {
    /// An integer, a boolean or an enum.
    Varint,
    /// A list of varints, which may arrive packed or one at a time.
    RepeatedVarint,
    Bytes,
    String,
    /// A message, by its full name.
    Message(String),
}

/// The fields of one message, by field number.
pub type Schema = BTreeMap<u64, FieldType>;

static SCHEMAS: LazyLock<BTreeMap<String, Schema>> = LazyLock::new(|| {
    let files = FileDescriptorSet::decode(crate::pb::DESCRIPTORS)
        .expect("the descriptors are generated")
        .file;

    let mut schemas = BTreeMap::new();
    for file in &files {
        register(file.package(), &file.message_type, &mut schemas);
    }
    schemas
});

fn register(scope: &str, messages: &[DescriptorProto], schemas: &mut BTreeMap<String, Schema>) {
    for message in messages {
        let name = format!("{scope}.{}", message.name());
        register(&name, &message.nested_type, schemas);
        schemas.insert(name, fields(message));
    }
}

/// Returns the fields of the message with this full name, such as `etcdserverpb.PutRequest`.
///
/// # Panics
/// Panics if `proto/` does not define the message.
pub fn lookup(name: &str) -> &'static Schema {
    SCHEMAS.get(name).unwrap_or_else(|| panic!("proto/ does not define the message {name}"))
}

fn fields(message: &DescriptorProto) -> Schema {
    let fields = message.field.iter().map(|field| {
        let field_type = match field.r#type() {
            Type::Message => {
                FieldType::Message(field.type_name().trim_start_matches('.').to_owned())
            }
            Type::Bytes => FieldType::Bytes,
            Type::String => FieldType::String,
            Type::Bool | Type::Enum | Type::Int32 | Type::Int64 | Type::Uint32 | Type::Uint64 => {
                match field.label() {
                    Label::Repeated => FieldType::RepeatedVarint,
                    Label::Optional | Label::Required => FieldType::Varint,
                }
            }
            other => {
                panic!("{}.{} has the unsupported type {other:?}", message.name(), field.name())
            }
        };

        (u64::from(field.number().unsigned_abs()), field_type)
    });

    fields.collect()
}
