//! The text format of gogo/protobuf, which WAL dumps use: `a:1 b:<c:"x" > `.

use prost_reflect::{
    DescriptorPool, DynamicMessage, FieldDescriptor, Kind, MessageDescriptor, ReflectMessage as _,
    Value,
};
use std::sync::OnceLock;

/// Returns the descriptor of the etcd message type `name`.
///
/// # Panics
/// Panics if there is no such type. Callers pass only hard-coded names.
pub fn descriptor(name: &str) -> MessageDescriptor {
    static POOL: OnceLock<DescriptorPool> = OnceLock::new();
    let pool = POOL.get_or_init(|| {
        DescriptorPool::decode(api::pb::DESCRIPTORS).expect("embedded descriptors are valid")
    });
    pool.get_message_by_name(name).expect("embedded descriptors contain all etcd messages")
}

/// Formats a message as gogo/protobuf does: fields in declaration order, each followed by a space.
pub fn gogo_text(message: &DynamicMessage) -> String {
    let mut fields: Vec<FieldDescriptor> = message.descriptor().fields().collect();
    fields.sort_by_key(|field| field.path().to_vec());

    let mut text = String::new();
    for field in fields.iter().filter(|field| message.has_field(field)) {
        match message.get_field(field).as_ref() {
            Value::List(items) => {
                for item in items {
                    text += &gogo_field(field, item);
                }
            }
            item => text += &gogo_field(field, item),
        }
    }
    text
}

fn gogo_field(field: &FieldDescriptor, value: &Value) -> String {
    match value {
        Value::Message(inner) => format!("{}:<{}> ", field.name(), gogo_text(inner)),
        value => format!("{}:{} ", field.name(), scalar(field, value)),
    }
}

fn scalar(field: &FieldDescriptor, value: &Value) -> String {
    match (value, field.kind()) {
        (Value::String(text), _) => quote_octal(text.as_bytes()),
        (Value::Bytes(bytes), _) => quote_octal(bytes),
        (Value::EnumNumber(n), Kind::Enum(kind)) => {
            kind.get_value(*n).map_or_else(|| n.to_string(), |value| value.name().to_owned())
        }
        (Value::Bool(value), _) => value.to_string(),
        (Value::I32(n) | Value::EnumNumber(n), _) => n.to_string(),
        (Value::I64(n), _) => n.to_string(),
        (Value::U32(n), _) => n.to_string(),
        (Value::U64(n), _) => n.to_string(),
        (Value::F32(x), _) => x.to_string(),
        (Value::F64(x), _) => x.to_string(),
        (Value::Message(_) | Value::List(_) | Value::Map(_), _) => String::new(),
    }
}

/// Quotes bytes, escaping everything but printable ASCII as three octal digits.
pub fn quote_octal(bytes: &[u8]) -> String {
    let mut text = String::from("\"");
    for byte in bytes {
        match byte {
            b'\n' => text += "\\n",
            b'\r' => text += "\\r",
            b'\t' => text += "\\t",
            b'"' => text += "\\\"",
            b'\\' => text += "\\\\",
            b' '..=b'~' => text.push(*byte as char),
            byte => text += &format!("\\{byte:03o}"),
        }
    }
    text + "\""
}
