use super::*;
use crate::pb::etcdserverpb::{self as pb, request_op, response_op};
use prost::Message as _;

fn put_k() -> pb::PutRequest {
    pb::PutRequest { key: "k".into(), ..Default::default() }
}

/// Decodes a Put of the key `k` that is followed by `extra`.
fn put_with(extra: &[u8], rules: Rules) -> Result<pb::PutRequest, DecodeError> {
    decode_with_rules(rules, &[b"\x0a\x01k", extra].concat()[..])
}

/// Encodes `value` as a length-delimited field.
fn field(number: u32, value: &[u8]) -> Vec<u8> {
    let mut encoded = Vec::new();
    prost::encoding::bytes::encode(number, &value.to_vec(), &mut encoded);
    encoded
}

#[test]
fn field_with_unexpected_wire_type_is_ignored() {
    for extra in [&b"\x1a\x00"[..], b"\x08\x07", b"\x1d1234", b"\x1912345678", b"\x0b\x0a\x01x\x0c"]
    {
        assert!(
            pb::PutRequest::decode(&[b"\x0a\x01k", extra].concat()[..]).is_err(),
            "prost accepts {extra:?}"
        );
        assert_eq!(put_with(extra, Rules::Client), Ok(put_k()), "{extra:?}");
    }
}

#[test]
fn unknown_field_does_not_select_oneof_variant() {
    // Field 3 of RequestOp would replace the put with a delete if it were a message.
    let op = [field(2, &put_k().encode_to_vec()), b"\x18\x01".to_vec()].concat();

    let txn: pb::TxnRequest = decode(&field(2, &op)[..]).unwrap();
    assert_eq!(
        txn.success,
        [pb::RequestOp { request: Some(request_op::Request::RequestPut(put_k())) }]
    );
}

#[test]
fn repeated_occurrences_of_a_message_are_merged() {
    let nested = field(4, &field(2, &field(2, &put_k().encode_to_vec())));
    let valid = field(2, &[&nested[..], &nested].concat());

    let txn: pb::TxnRequest = decode(&[&valid[..], b"\x08\x01"].concat()[..]).unwrap();
    assert_eq!(txn, pb::TxnRequest::decode(&valid[..]).unwrap());
}

#[test]
fn lengths_shrink_when_unknown_fields_are_removed() {
    let put = [put_k().encode_to_vec(), field(3, &[0; 20_000])].concat();

    let entry = decode_entry(&[field(4, &put), b"\x08\x05".to_vec()].concat().into()).unwrap();
    assert_eq!(entry, pb::InternalRaftRequest { id: 5, put: Some(put_k()), ..Default::default() });
}

#[test]
fn repeated_enums_may_be_packed_or_not() {
    let watch: pb::WatchCreateRequest = decode(&b"\x28\x01\x2a\x02\x00\x01\x2d1234"[..]).unwrap();
    assert_eq!(watch.filters, [1, 0, 1]);
}

#[test]
fn unknown_groups_nest_as_deeply_as_in_go() {
    let groups = |depth: usize| [vec![0x7b; depth], vec![0x7c; depth]].concat();

    assert_eq!(put_with(&groups(DEPTH_MAX + 1), Rules::Client), Ok(put_k()));
    assert_eq!(put_with(&groups(DEPTH_MAX + 2), Rules::Client), Err(DecodeError::Malformed));
    assert_eq!(put_with(&groups(500_000), Rules::Stored), Ok(put_k()));

    // Inside an unknown group, Go accepts field numbers up to 2^31 - 1, the number encoded here.
    assert_eq!(put_with(b"\x7b\xf8\xff\xff\xff\x3f\x00\x7c", Rules::Client), Ok(put_k()));
}

#[test]
fn gogo_only_input_is_accepted_from_storage_but_not_from_clients() {
    let overlong_varint = b"\x78\xff\xff\xff\xff\xff\xff\xff\xff\xff\x7f";
    for extra in
        [&overlong_varint[..], b"\x7b\x74", b"\x7b\x00\x00\x7c", b"\xf8\xff\xff\xff\x3f\x00"]
    {
        assert_eq!(put_with(extra, Rules::Client), Err(DecodeError::Malformed), "{extra:?}");
        assert_eq!(put_with(extra, Rules::Stored), Ok(put_k()), "{extra:?}");
    }

    let latin1 = &b"\x0a\x04j\xf6rg"[..];
    assert_eq!(decode::<pb::AuthUserAddRequest>(latin1), Err(DecodeError::InvalidUtf8));
    assert_eq!(decode_stored::<pb::AuthUserAddRequest>(latin1).unwrap().name, "j?rg");
}

#[test]
fn truncated_and_invalid_fields_are_refused() {
    let huge_length = b"\x12\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01";
    for extra in [
        &b"\x12\x02x"[..],
        b"\x18",
        b"\x18\x80",
        b"\x7b",
        b"\x7c",
        b"\x7e",
        b"\x7f",
        b"\x7d123",
        huge_length,
    ] {
        for rules in [Rules::Client, Rules::Stored] {
            assert_eq!(put_with(extra, rules), Err(DecodeError::Malformed), "{extra:?}");
        }
    }
}

/// Wraps `inner` in `levels` transactions, each of which has one operation in the field `list`.
fn nest(levels: usize, list: u32, inner: Vec<u8>) -> Vec<u8> {
    (0..levels).fold(inner, |inner, _| field(list, &field(4, &inner)))
}

#[test]
fn deepest_accepted_request_decodes_from_log_entry() {
    let check = || {
        // The deepest request that a client may send: 9,999 nested messages.
        let deepest = nest(4999, 2, Vec::new());
        let mut txn = &decode::<pb::TxnRequest>(&deepest[..]).unwrap();
        let mut levels = 0;
        while let Some(pb::RequestOp { request: Some(request_op::Request::RequestTxn(inner)) }) =
            txn.success.first()
        {
            txn = inner;
            levels += 1;
        }

        assert_eq!(levels, 4999);
        assert!(decode_entry(&field(6, &deepest).into()).is_ok());

        let too_deep = nest(4999, 2, field(1, b""));
        assert_eq!(decode::<pb::TxnRequest>(&too_deep[..]).err(), Some(DecodeError::TooDeep));
        assert_eq!(decode_entry(&field(6, &too_deep).into()).err(), Some(DecodeError::TooDeep));
    };

    std::thread::Builder::new().stack_size(STACK_BYTES).spawn(check).unwrap().join().unwrap();
}

#[test]
fn deeply_nested_messages_survive_a_round_trip() {
    let request = nest(127, 3, field(2, &field(2, &put_k().encode_to_vec())));
    assert_eq!(decode::<pb::TxnRequest>(&request[..]).unwrap().encode_to_vec(), request);

    let response = nest(127, 3, b"\x10\x01".to_vec());
    let decoded: pb::TxnResponse = decode(&response[..]).unwrap();
    assert!(matches!(decoded.responses[0].response, Some(response_op::Response::ResponseTxn(_))));
    assert_eq!(decoded.encode_to_vec(), response);
}

#[test]
fn nested_transactions_encode_as_with_prost() {
    let put = field(2, &put_k().encode_to_vec());
    let level = |inner: Vec<u8>| {
        let nested = field(4, &inner);
        [
            field(1, b"\x1a\x01k"),
            field(2, &put),
            field(2, &nested),
            field(2, b""),
            field(3, &field(4, b"")),
            field(3, &put),
        ]
        .concat()
    };
    let bytes = (0..60).fold(Vec::new(), |inner, _| level(inner));

    let request: pb::TxnRequest = decode(&bytes[..]).unwrap();
    let mut encoded = Vec::new();
    encode(&request, &mut encoded);
    assert_eq!(encoded, bytes);

    let header = Some(pb::RequestHeader { id: 7, ..Default::default() });
    let entry = pb::InternalRaftRequest { header, txn: Some(request), ..Default::default() };
    assert_eq!(encode_entry(entry.clone()), entry.encode_to_vec());

    let level = |inner: Vec<u8>| {
        [field(1, b"\x18\x05"), b"\x10\x01".to_vec(), field(3, &field(4, &inner))].concat()
    };
    let bytes = (0..60).fold(field(3, &field(2, b"")), |inner, _| level(inner));

    let mut encoded = Vec::new();
    encode(&decode::<pb::TxnResponse>(&bytes[..]).unwrap(), &mut encoded);
    assert_eq!(encoded, bytes);
}
