//! Protobuf's JSON as Go's gateway has it (reference/http.md section 6): proto field names, 64-bit numbers as texts, bytes in
//! base64, what is unset left out; both spellings, both alphabets and unknown fields on the way in.
//!
//! Works by the messages' descriptors, which are built in: a message that is added to `proto/` needs nothing here.

use api::pb::etcdserverpb as pb;
use bytes::{BufMut as _, Bytes, BytesMut};
use prost_reflect::{DescriptorPool, DeserializeOptions, DynamicMessage, MessageDescriptor, SerializeOptions, Value};
use std::error::Error;
use std::sync::LazyLock;

/// As `cargo run -p xtask -- protos` writes them.
static POOL: LazyLock<DescriptorPool> =
    LazyLock::new(|| DescriptorPool::decode(api::pb::DESCRIPTORS).expect("the descriptors are this build's own"));

/// Maximum nesting of objects and arrays in a request, as in Go's encoding/json. A nested transaction adds three levels.
/// Conversion is recursive and relies on a stack of [`api::wire::STACK_BYTES`].
const DEPTH_MAX: usize = 10_000;
/// Nesting up to which a request takes the fast path, whose worst case costs its size times its depth.
const SHALLOW_MAX: usize = 16;

/// What goes in and out of `/package.Service/Method`; `None` of what is not there.
pub(crate) fn messages_of(path: &str) -> Option<(MessageDescriptor, MessageDescriptor)> {
    let (service, method) = path.strip_prefix('/')?.split_once('/')?;
    let service = POOL.get_service_by_name(service)?;
    let method = service.methods().find(|known| known.name() == method)?;
    Some((method.input(), method.output()))
}

/// A request's JSON as a gRPC message with its prefix.
///
/// # Errors
/// The parser's text.
pub(crate) fn decode_request(kind: &MessageDescriptor, json: &[u8]) -> Result<Bytes, String> {
    let Shape { depth, has_floats } = shape(json);
    if depth > DEPTH_MAX {
        return Err(format!("JSON is nested more than {DEPTH_MAX} levels deep"));
    }
    let convert = |json: &[u8]| transcode(kind, json, depth).map_err(|e| e.to_string());
    let normalized = || super::spelling::normalize(kind, json).map(|json| convert(&json));
    if has_floats {
        // The parser would silently round them to `f64`.
        return normalized().unwrap_or_else(|| convert(json));
    }
    convert(json).or_else(|error| normalized().unwrap_or(Err(error)))
}

fn transcode(kind: &MessageDescriptor, json: &[u8], depth: usize) -> Result<Bytes, Box<dyn Error>> {
    if depth <= SHALLOW_MAX {
        return framed(&dynamic_request(kind, serde_json::Deserializer::from_slice(json))?);
    }
    // On an error, `from_slice` would scan the input for the line number once per level.
    let message = dynamic_request(kind, serde_json::Deserializer::from_reader(json))?;
    match kind.full_name() {
        "etcdserverpb.TxnRequest" => framed(&typed_txn(message)?),
        _ => framed(&message),
    }
}

fn dynamic_request<'a>(
    kind: &MessageDescriptor,
    mut parser: serde_json::Deserializer<impl serde_json::de::Read<'a>>,
) -> serde_json::Result<DynamicMessage> {
    parser.disable_recursion_limit();
    let lenient = DeserializeOptions::new().deny_unknown_fields(false);
    let message = DynamicMessage::deserialize_with_options(kind.clone(), &mut parser, &lenient)?;
    parser.end().map(|()| message)
}

/// Converts a transaction one level at a time, so that [`api::wire::encode`] can encode it in linear time.
fn typed_txn(mut txn: DynamicMessage) -> Result<pb::TxnRequest, prost::DecodeError> {
    let mut take_ops = |name| -> Result<Vec<pb::RequestOp>, prost::DecodeError> {
        let Some(Value::List(mut ops)) = txn.take_field_by_name(name) else { return Ok(Vec::new()) };
        let mut typed = Vec::with_capacity(ops.len());
        for op in ops.iter_mut().filter_map(Value::as_message_mut) {
            typed.push(match op.take_field_by_name("request_txn") {
                Some(Value::Message(nested)) => {
                    pb::RequestOp { request: Some(pb::request_op::Request::RequestTxn(typed_txn(nested)?)) }
                }
                _ => op.transcode_to()?,
            });
        }
        Ok(typed)
    };
    let (success, failure) = (take_ops("success")?, take_ops("failure")?);
    Ok(pb::TxnRequest { success, failure, ..txn.transcode_to()? })
}

/// Encodes `message` with its gRPC prefix.
fn framed(message: &(impl prost::Message + 'static)) -> Result<Bytes, Box<dyn Error>> {
    let length = message.encoded_len();
    let prefix = u32::try_from(length).map_err(|_| format!("a message of {length} bytes"))?;
    let mut out = BytesMut::with_capacity(length + crate::messages::PREFIX);
    out.put_u8(0);
    out.put_u32(prefix);
    api::wire::encode(message, &mut out);
    Ok(out.freeze())
}

/// The properties of a JSON text that decide how it is parsed.
struct Shape {
    /// Deepest nesting of objects and arrays.
    depth: usize,
    /// Whether an unquoted number has a fraction or an exponent.
    has_floats: bool,
}

/// Returns the shape of `json`, which need not be valid.
fn shape(json: &[u8]) -> Shape {
    let (mut depth, mut deepest, mut in_string, mut has_floats) = (0_usize, 0, false, false);
    let mut bytes = json.iter();
    while let Some(byte) = bytes.next() {
        match (in_string, byte) {
            (_, b'"') => in_string = !in_string,
            (true, b'\\') => _ = bytes.next(),
            (false, b'{' | b'[') => depth += 1,
            (false, b'}' | b']') => depth = depth.saturating_sub(1),
            (false, b'0'..=b'9') => has_floats |= matches!(bytes.as_slice(), [b'.' | b'e' | b'E', ..]),
            _ => {}
        }
        deepest = deepest.max(depth);
    }
    Shape { depth: deepest, has_floats }
}

/// Decodes a response. Transactions can nest more deeply than prost allows, so they are converted one level at a time.
fn dynamic_response(kind: &MessageDescriptor, message: &[u8]) -> Result<DynamicMessage, Box<dyn Error>> {
    match kind.full_name() {
        "etcdserverpb.TxnResponse" => Ok(dynamic_txn(kind, api::wire::decode(message)?)?),
        _ => Ok(DynamicMessage::decode(kind.clone(), message)?),
    }
}

fn dynamic_txn(kind: &MessageDescriptor, mut txn: pb::TxnResponse) -> Result<DynamicMessage, prost::DecodeError> {
    let op_kind = POOL.get_message_by_name("etcdserverpb.ResponseOp").expect("proto/ defines ResponseOp");
    let ops = std::mem::take(&mut txn.responses).into_iter().map(|op| {
        let mut dynamic = DynamicMessage::new(op_kind.clone());
        match op.response {
            Some(pb::response_op::Response::ResponseTxn(nested)) => {
                dynamic.set_field_by_name("response_txn", Value::Message(dynamic_txn(kind, nested)?));
            }
            response => dynamic.transcode_from(&pb::ResponseOp { response })?,
        }
        Ok(Value::Message(dynamic))
    });
    let ops = ops.collect::<Result<_, prost::DecodeError>>()?;
    let mut dynamic = DynamicMessage::new(kind.clone());
    dynamic.transcode_from(&txn)?;
    dynamic.set_field_by_name("responses", Value::List(ops));
    Ok(dynamic)
}

/// A message as JSON, added to `out`.
///
/// # Errors
/// The bytes are no such message: ours always are.
pub(crate) fn encode_answer(kind: &MessageDescriptor, message: &[u8], out: &mut Vec<u8>) -> Result<(), String> {
    let message = dynamic_response(kind, message).map_err(|e| e.to_string())?;
    let options = SerializeOptions::new()
        .use_proto_field_name(true)
        .skip_default_fields(true)
        .stringify_64_bit_integers(true)
        .use_enum_numbers(false);
    let mut writer = serde_json::Serializer::new(out);
    message.serialize_with_options(&mut writer, &options).map_err(|e| e.to_string())
}

/// The same as Go's encoding/json has it, which writes streams: nothing that a browser could take for markup.
pub(crate) fn escape_html(json: Vec<u8>) -> Vec<u8> {
    let separator =
        |at: usize| json[at..].starts_with("\u{2028}".as_bytes()) || json[at..].starts_with("\u{2029}".as_bytes());
    let marked = |byte: u8| matches!(byte, b'<' | b'>' | b'&');
    if !json.iter().any(|byte| marked(*byte) || *byte == 0xe2) {
        return json;
    }
    let mut out = Vec::with_capacity(json.len() + 16);
    let mut at = 0;
    while let Some(byte) = json.get(at) {
        at += match byte {
            byte if marked(*byte) => {
                out.extend_from_slice(format!("\\u{byte:04x}").as_bytes());
                1
            }
            0xe2 if separator(at) => {
                let last = if json[at + 2] == 0xa8 { b'8' } else { b'9' };
                out.extend_from_slice(b"\\u202");
                out.push(last);
                3
            }
            byte => {
                out.push(*byte);
                1
            }
        };
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;
    use prost::Message as _;

    fn request(path: &str, json: &str) -> Result<Bytes, String> {
        decode_request(&messages_of(path).expect("a method").0, json.as_bytes()).map(|framed| framed.slice(5..))
    }

    fn range(json: &str) -> pb::RangeRequest {
        let bytes = request("/etcdserverpb.KV/Range", json).unwrap_or_else(|e| panic!("{json}: {e}"));
        pb::RangeRequest::decode(bytes).expect("it was just encoded")
    }

    #[test]
    fn requests_are_read_in_every_spelling() {
        let expected = pb::RangeRequest {
            key: vec![0xfb, 0xff].into(),
            range_end: "a".into(),
            limit: 3,
            sort_order: 2,
            keys_only: true,
            ..Default::default()
        };
        for json in [
            r#"{"key":"+/8=","range_end":"YQ==","limit":"3","sort_order":"DESCEND","keys_only":true}"#,
            r#"{"key":"-_8","rangeEnd":"YQ","limit":3,"sortOrder":2,"keysOnly":true,"unknown":[{"x":null}]}"#,
            r#" {"key":"+/8","range_end":"YQ","limit":3e0,"sort_order":2,"keys_only":true,"revision":null} "#,
            r#"{"x":{"key":"\"}"},"key":"+/8\n","rangeEnd" : "Y\r\nQ","limit":"0.3e1","sort_order":2,"keys_only":true}"#,
        ] {
            assert_eq!(range(json), expected, "{json}");
        }
        assert_eq!(range(r#"{"sort_order":"SIDEWAYS"}"#), pb::RangeRequest::default());
        for bad in ["", "[]", "{", r#"{"key":1}"#, r#"{"limit":"x"}"#, r#"{"limit":1.5}"#, r#"{"key":"*"}"#, "{}x"] {
            assert!(request("/etcdserverpb.KV/Range", bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn only_bytes_and_integers_are_respelled() {
        let put = |key| format!(r#"{{"request_put":{{"key":"{key}","lease":"7.0"}}}}"#);
        let txn = |a, b| request("/etcdserverpb.KV/Txn", &format!(r#"{{"success":[{},{}]}}"#, put(a), put(b))).unwrap();
        assert_eq!(txn(r"Zm9v\n", r"YmFy\n"), txn("Zm9v", "YmFy"));
        let grant = request("/etcdserverpb.Auth/RoleGrantPermission", r#"{"name":"1.0\n","perm":{"key":"Zm9v\n"}}"#);
        assert_eq!(pb::AuthRoleGrantPermissionRequest::decode(grant.unwrap()).unwrap().name, "1.0\n");
        for inexact in [r#"{"limit":"1.5"}"#, r#"{"limit":"9007199254740993.5"}"#] {
            assert!(request("/etcdserverpb.KV/Range", inexact).is_err(), "{inexact}");
        }
    }

    #[test]
    fn answers_have_etcds_names_texts_for_64_bits_and_nothing_unset() {
        let answer = |path: &str, message: &[u8]| {
            let mut out = Vec::new();
            encode_answer(&messages_of(path).expect("a method").1, message, &mut out).expect("it is one");
            String::from_utf8(out).expect("JSON is text")
        };
        let member = pb::Member {
            id: u64::MAX,
            name: "a<b".into(),
            peer_ur_ls: vec!["http://x".into()],
            client_ur_ls: vec![],
            is_learner: true,
        };
        let list = pb::MemberListResponse { header: Some(pb::ResponseHeader::default()), members: vec![member] };
        let json = answer("/etcdserverpb.Cluster/MemberList", &list.encode_to_vec());
        assert_eq!(
            json,
            r#"{"header":{},"members":[{"ID":"18446744073709551615","name":"a<b","peerURLs":["http://x"],"isLearner":true}]}"#
        );
        assert!(String::from_utf8(escape_html(json.into_bytes())).unwrap().contains(r"a\u003cb"));
        let hash = pb::HashKvResponse { hash: 7, compact_revision: -1, ..Default::default() };
        assert_eq!(
            answer("/etcdserverpb.Maintenance/HashKV", &hash.encode_to_vec()),
            r#"{"hash":7,"compact_revision":"-1"}"#
        );
    }

    #[test]
    fn depth_ignores_brackets_in_strings() {
        assert_eq!(shape(br#"{"a":[{"b":"[[{\"[["}],"c":[]}"#).depth, 3);
        let error = request("/etcdserverpb.KV/Txn", &"[".repeat(100_000)).unwrap_err();
        assert!(error.contains("nested more than 10000 levels"), "{error}");
    }

    #[test]
    fn separators_of_lines_are_escaped_in_streams() {
        let text = "\"\u{2028}\u{2029}\u{2027}&\"".to_owned();
        let escaped = String::from_utf8(escape_html(text.into_bytes())).unwrap();
        assert_eq!(escaped, "\"\\u2028\\u2029\u{2027}\\u0026\"");
    }
}
