//! Runs the filter between a real HPACK encoder and a real h2 server.

use super::*;
use crate::decoders::filtered_frames;
use crate::http2::frames::{
    END_HEADERS, END_STREAM, HEADERS, PADDED, PREFACE, PRIORITY, write_frame,
};
use http::{HeaderMap, HeaderName, HeaderValue, Request};
use proptest::prelude::*;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};

/// An empty SETTINGS frame, which a client sends first.
const SETTINGS: &[u8] = &[0, 0, 0, 4, 0, 0, 0, 0, 0];
/// `:method: POST`, `:scheme: http` and `:path: /`, as indexes into the HPACK static table.
const POST: &[u8] = &[0x83, 0x86, 0x84];

/// Returns the frames that h2's client sends for requests with these fields. It uses Huffman coding
/// and the dynamic table.
async fn encoded_by_h2(requests: &[HeaderMap]) -> Vec<u8> {
    let (ours, mut theirs) = duplex(1 << 24);
    let (mut client, mut connection) = h2::client::handshake(ours).await.unwrap();

    let mut streams = Vec::new();
    for fields in requests {
        let mut request = Request::post("http://etcd:2379/a").body(()).unwrap();
        *request.headers_mut() = fields.clone();
        streams.push(client.send_request(request, true).unwrap());
        // With the clock paused, the timeout expires once the connection has written everything.
        tokio::time::timeout(std::time::Duration::from_secs(1), &mut connection).await.unwrap_err();
    }

    drop(connection);
    let mut bytes = Vec::new();
    theirs.read_to_end(&mut bytes).await.unwrap();
    bytes.split_off(PREFACE.len())
}

/// Returns the fields of the requests that h2's server finds in `frames`.
async fn decoded_by_h2(frames: &[u8]) -> Vec<HeaderMap> {
    let (ours, mut theirs) = duplex(1 << 24);
    theirs.write_all(&[PREFACE, frames].concat()).await.unwrap();
    let mut server = h2::server::handshake(ours).await.unwrap();

    let mut requests = Vec::new();
    while let Ok(accepted) =
        tokio::time::timeout(std::time::Duration::from_secs(1), server.accept()).await
    {
        requests.push(accepted.unwrap().unwrap().0.headers().clone());
    }
    requests
}

fn headers(stream: u32, flags: u8, payload: &[u8]) -> Vec<u8> {
    let mut frame = Vec::new();
    write_frame(&mut frame, HEADERS, flags, stream, payload);
    frame
}

fn fields() -> impl Strategy<Value = HeaderMap> {
    let name = prop::sample::select(vec![
        "a",
        "token",
        "grpc-timeout",
        "user-agent",
        "accept",
        "authorization",
    ]);
    let byte = prop_oneof![0x20..0x7f_u8, 0x80..=0xff_u8];
    let value = prop_oneof![
        8 => prop::sample::select(vec![b"x".to_vec(), b"repeated".to_vec(), vec![]]),
        8 => prop::collection::vec(byte, 0..600),
        1 => Just(vec![b'~'; 20_000]),
    ];

    let field = (name, value)
        .prop_map(|(n, v)| (HeaderName::from_static(n), HeaderValue::from_bytes(&v).unwrap()));
    prop::collection::vec(field, 0..6).prop_map(HeaderMap::from_iter)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    /// The request at index `odd` has a field that h2 rejects, so later requests are rewritten from
    /// the filter's copy of the HPACK dynamic table. Their fields must arrive unchanged.
    #[test]
    fn other_fields_survive_rewriting(requests in prop::collection::vec(fields(), 1..16), odd in 0..16_usize, chunk in 1..3000_usize) {
        let mut sent = requests.clone();
        if let Some(fields) = sent.get_mut(odd) {
            fields.insert("content-length", HeaderValue::from_static("not a number"));
        }

        let mut expected = requests;
        for fields in sent.iter_mut().chain(&mut expected) {
            fields.insert("content-type", HeaderValue::from_static("application/grpc"));
        }

        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
        let frames = filtered_frames(&runtime.block_on(encoded_by_h2(&sent)), chunk).unwrap();
        prop_assert_eq!(runtime.block_on(decoded_by_h2(&frames)), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn ordinary_requests_are_not_copied() {
    let timeout =
        |n| HeaderMap::from_iter([(HeaderName::from_static("grpc-timeout"), HeaderValue::from(n))]);
    let frames = encoded_by_h2(&(0..300).map(timeout).collect::<Vec<_>>()).await;
    let mut rest = Vec::new();
    let mut requests = 0;
    let count = |frame: Frame, _| requests += usize::from(frame.kind == Kind::Headers);

    assert_eq!(Inbound::default().filter(&frames, &mut rest, count), Ok(frames.len()));
    assert_eq!((rest.capacity(), requests), (0, 300));
}

#[tokio::test(start_paused = true)]
async fn rewriting_handles_padding_priority_and_table_size_updates() {
    // Padding length, priority, a table size update, `:method` and `:path` without `:scheme`,
    // `a: b`, padding.
    let first =
        [&[2, 0, 0, 0, 0, 9, 0x3f, 0x20, 0x83, 0x84][..], b"\x40\x01a\x01b", &[0, 0]].concat();
    let second = [&[0x3f, 0x21], POST, b"\x01\x01#", &[0xbe], b"\x0f\x0d\x010"].concat();
    let end = END_HEADERS | END_STREAM;
    let frames =
        [SETTINGS, &headers(1, end | PADDED | PRIORITY, &first), &headers(3, end, &second)]
            .concat();

    let requests = decoded_by_h2(&filtered_frames(&frames, usize::MAX).unwrap()).await;
    assert_eq!(requests.iter().map(|fields| &fields["a"]).collect::<Vec<_>>(), ["b", "b"]);
    assert_eq!(requests[1]["content-length"], "0", "requests other than gRPC keep their length");
}

#[test]
fn an_unfinished_header_block_is_withheld_and_counted() {
    let mut inbound = Inbound::default();
    let mut rest = Vec::new();

    assert_eq!(inbound.filter(&headers(1, 0, &[0x83; 1000]), &mut rest, |_, _| {}), Ok(0));
    assert_eq!((rest.len(), inbound.buffered()), (0, 1000));
    assert_eq!(inbound.filter(SETTINGS, &mut rest, |_, _| {}), Err(GoAway::BAD_CONTINUATION));
}

#[test]
fn undecodable_and_hugely_expanding_blocks_end_the_connection() {
    let large_entry = [&b"\x40\x01a\x7f\xa1\x1e"[..], &[b'v'; 4000]].concat();
    let expanding = [large_entry, vec![0xbe; 10_000]].concat();

    for block in
        [&[0x80][..], &[0xbe], &[0x83, 0x20], &[0x3f, 0xff, 0x7f], b"\x00\x05a", &expanding]
    {
        let result =
            Inbound::default().filter(&headers(1, END_HEADERS, block), &mut Vec::new(), |_, _| {});
        assert_eq!(result, Err(GoAway::BAD_HEADER_BLOCK), "{:?}", &block[..block.len().min(8)]);
    }
}

#[test]
fn rewriting_cannot_amplify_the_input_without_bound() {
    let headers = |block: &[u8]| {
        let mut frame = Vec::new();
        frames::write_frame(&mut frame, frames::HEADERS, frames::END_HEADERS, 1, block);
        frame
    };

    // `te: x` starts the rewriting. The second field, with a value of 4,000 bytes, enters the
    // dynamic table.
    let first = headers(&[&b"\x00\x02te\x01x\x40\x01a\x7f\xa1\x1e"[..], &[b'v'; 4000]].concat());
    let filter = |more: Vec<u8>| {
        Inbound::default().filter(&[first.clone(), more].concat(), &mut Vec::new(), |_, _| ())
    };

    // Each 0xbe byte refers to the 4,000-byte entry of the dynamic table.
    assert!(filter(headers(&[0xbe; 10]).repeat(100)).is_ok());
    assert!(filter(headers(&[0xbe; 1000])).is_err());
    assert!(filter(headers(&[0xbe; 10]).repeat(1000)).is_err());
}
