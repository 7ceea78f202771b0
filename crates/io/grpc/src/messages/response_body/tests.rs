//! Tests of response encoding against golden bytes.

use super::*;
use api::pb::grpc_health_v1::HealthCheckResponse;
use http_body::Body as _;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

/// A small message whose length-prefixed encoding is `GOLDEN`.
const MESSAGE: HealthCheckResponse = HealthCheckResponse { status: 300 };
const GOLDEN: &[u8] = b"\0\0\0\0\x03\x08\xac\x02";

fn options(gzip: bool, cancellation: Cancellation) -> StreamOptions {
    StreamOptions { gzip, cancellation, open: OpenCall::default(), call_metrics: None }
}

fn never() -> Cancellation {
    Cancellation::new(None, None, None)
}

/// Collects the frames of `body` in order: data as `Ok`, trailers as `Err`.
async fn collect_frames(mut body: Body) -> Vec<Result<Bytes, HeaderMap>> {
    let mut collected = Vec::new();
    while let Some(Ok(frame)) = std::future::poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await
    {
        collected.push(frame.into_data().map_err(|frame| frame.into_trailers().unwrap()));
    }
    assert!(body.is_end_stream());
    collected
}

fn status_of(trailers: &HeaderMap) -> (&str, Option<&str>) {
    let text = |name| trailers.get(name).map(|v: &HeaderValue| v.to_str().unwrap());
    (text("grpc-status").unwrap(), text("grpc-message"))
}

#[tokio::test]
async fn unary_body_is_one_frame_followed_by_ok_trailers() {
    let body = Body::Message(Some(frame(&MESSAGE, false).unwrap()));
    assert!(!body.is_end_stream());
    assert_eq!(body.size_hint().exact(), None, "no content-length");

    let collected = collect_frames(body).await;
    assert_eq!(collected[0].as_ref().unwrap(), GOLDEN);
    assert_eq!(status_of(collected[1].as_ref().unwrap_err()), ("0", None));
    assert_eq!(collected.len(), 2);
}

#[test]
fn compressed_message_has_flag_and_compressed_length() {
    let bytes = frame(&MESSAGE, true).unwrap();
    let (prefix, compressed) = bytes.split_at(PREFIX_LEN);
    assert_eq!(prefix[0], 1);
    assert_eq!(prefix[1..], u32::try_from(compressed.len()).unwrap().to_be_bytes());
    assert_eq!(crate::messages::gzip::inflate(compressed, 100).unwrap(), GOLDEN[PREFIX_LEN..]);

    assert_eq!(
        frame(&HealthCheckResponse::default(), true).unwrap(),
        [0; PREFIX_LEN][..],
        "an empty message must not be compressed"
    );
}

#[test]
fn ok_and_error_responses_have_grpc_headers() {
    let content_type = HeaderValue::from_static("application/grpc+proto");
    let response = ok_response(content_type.clone(), true, Body::Empty);
    assert_eq!(response.headers()["content-type"], "application/grpc+proto");
    assert_eq!(response.headers()["grpc-encoding"], "gzip");

    let response =
        error_response(StatusCode::BAD_REQUEST, content_type, &Status::internal("a, \u{e9}"));
    assert_eq!(response.status(), 400);
    assert_eq!(response.headers()["content-type"], "application/grpc+proto");
    assert_eq!(status_of(response.headers()), ("13", Some("a,%20%C3%A9")));
    assert!(response.body().is_end_stream());
}

#[tokio::test]
async fn ready_stream_messages_are_batched() {
    let (out, messages) = mpsc::channel(8);
    out.send(Ok(MESSAGE)).await.unwrap();
    out.send(Ok(MESSAGE)).await.unwrap();
    drop(out);

    let collected =
        collect_frames(StreamEncoder::body(ReceiverStream::new(messages), options(false, never())))
            .await;
    assert_eq!(collected[0].as_ref().unwrap(), &[GOLDEN, GOLDEN].concat());
    assert_eq!(status_of(collected[1].as_ref().unwrap_err()), ("0", None));
    assert_eq!(collected.len(), 2);
}

#[tokio::test]
async fn error_ends_stream_after_earlier_messages() {
    let (out, messages) = mpsc::channel(8);
    for message in [Ok(MESSAGE), Err(Status::not_found("gone")), Ok(MESSAGE)] {
        out.send(message).await.unwrap();
    }

    let collected =
        collect_frames(StreamEncoder::body(ReceiverStream::new(messages), options(false, never())))
            .await;
    assert_eq!(collected[0].as_ref().unwrap(), GOLDEN);
    assert_eq!(status_of(collected[1].as_ref().unwrap_err()), ("5", Some("gone")));
    assert_eq!(collected.len(), 2);
    assert!(out.is_closed(), "the source must be dropped after an error");
}

#[tokio::test(start_paused = true)]
async fn canceled_stream_sends_ready_messages_first() {
    let (out, messages) = mpsc::channel(8);
    out.send(Ok(MESSAGE)).await.unwrap();
    let cancellation = Cancellation::new(Some(std::time::Duration::from_secs(1)), None, None);

    let collected = collect_frames(StreamEncoder::body(
        ReceiverStream::new(messages),
        options(true, cancellation),
    ))
    .await;
    assert_eq!(collected[0].as_ref().unwrap()[0], 1, "compressed");
    assert_eq!(status_of(collected[1].as_ref().unwrap_err()).0, "4");
    assert!(out.is_closed());
}

#[tokio::test]
async fn chunked_message_equals_unchunked_message() {
    let pair = |n: u8| api::pb::mvccpb::KeyValue {
        key: vec![n].into(),
        value: vec![n; 5000].into(),
        ..Default::default()
    };
    let range = api::pb::etcdserverpb::RangeResponse {
        kvs: (0..200).map(pair).collect(),
        ..Default::default()
    };
    let store::RangeOutput::Large(encoded) = store::RangeOutput::new(range.clone(), &|_| ()) else {
        unreachable!("a 1 MB range response must use the large encoding")
    };

    for gzip in [false, true] {
        let whole = collect_frames(Body::encode(&range, gzip).unwrap()).await;
        let chunks =
            collect_frames(Body::from_encoded(encoded.first.clone(), None, gzip).unwrap()).await;
        let data = |frames: &[Result<Bytes, HeaderMap>]| {
            frames.iter().flatten().flatten().copied().collect::<Vec<_>>()
        };

        assert!(data(&chunks) == data(&whole), "gzip {gzip}");
        assert!(gzip || chunks.len() > 10);
        assert_eq!(status_of(chunks.last().unwrap().as_ref().unwrap_err()), ("0", None));
    }
}

#[tokio::test]
async fn zero_copy_tail_is_sent_in_order() {
    let values = [3, 2 * CHUNK_SIZE + 1, 4, CHUNK_SIZE + 1, CHUNK_SIZE + 2]
        .map(|bytes| Bytes::from(vec![bytes as u8; bytes]));
    let uncopied: Append<Bytes> = |value, out, _| match value.len() > CHUNK_SIZE {
        true => append_partial(out, &[b"head"], value.len()).map(|()| value.clone()),
        false => append_chunks(out, &[b"head", value], false).map(|()| Bytes::new()),
    };

    let body = StreamEncoder::with_encoder(
        tokio_stream::iter(values.clone().map(Ok)),
        uncopied,
        |_| false,
        options(false, never()),
    );

    let frames = collect_frames(body).await;
    let mut whole = Vec::new();
    for value in &values {
        append_chunks(&mut whole, &[b"head", value], false).unwrap();
    }

    assert!(frames.iter().flatten().flatten().eq(&whole));
    assert!(frames.iter().flatten().any(|frame| frame.as_ptr() == values[1].as_ptr()));
    assert_eq!(status_of(frames.last().unwrap().as_ref().unwrap_err()), ("0", None));
}
