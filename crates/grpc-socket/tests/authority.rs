//! Tests of the `:authority` editing. An independent HPACK decoder compares the requests that the
//! server receives with the requests that the client has sent.

use csi_proto::pluginregistration::v1::InfoRequest;
use grpc_socket::Authority;
use httlib_hpack::{Decoder, Encoder};
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::Index;
use proptest::test_runner::RngSeed;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};

use crate::{bind, client, endpoint, temp_dir, with_timeout};

/// The fixed text with which an HTTP/2 client starts a connection.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const SETTINGS: u8 = 4;
const CONTINUATION: u8 = 9;

const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;
const PADDED: u8 = 8;
const PRIORITY: u8 = 0x20;

/// The name and the value of an HTTP header.
type HeaderField = (String, String);

/// The headers of an HTTP/2 request, and the choices that decide how these headers are encoded.
#[derive(Clone, Debug)]
struct TestRequest {
    fields: Vec<HeaderField>,
    /// The HPACK encoder's flags for each header, which select Huffman coding and indexing.
    flags: Vec<u8>,
    /// The new size of HPACK's dynamic table, if the request changes that size.
    table_size: Option<u32>,
    /// The positions at which the request's compressed headers are split into separate HTTP/2
    /// frames.
    split_points: Vec<Index>,
    /// The number of padding bytes in the HEADERS frame, or `None` for a frame without padding.
    padding: Option<u8>,
    has_priority: bool,
}

/// Returns a proptest strategy for `:authority` values: valid host names, and socket paths as real
/// clients send them.
fn any_authority() -> impl Strategy<Value = String> {
    prop_oneof![
        "localhost|\\[::1\\]:80|[a-z0-9.-]{1,20}(:[0-9]{1,4})?",
        // These are the paths of kubelets since 1.29, of older kubelets, and of gRPC for Python.
        "(%2F[a-zA-Z0-9._~-]{1,20}){1,8}",
        "/[a-zA-Z0-9/%:. _~-]{0,150}",
        "[a-z]{1,9}(%2F[a-z0-9.-]{1,9}){1,5}",
    ]
}

/// Returns a proptest strategy for requests to `path`, with random headers and a random encoding.
fn any_request(path: &'static str) -> impl Strategy<Value = TestRequest> {
    let pseudo_headers = any_authority().prop_map(|authority| {
        [
            (":method", "POST".into()),
            (":scheme", "http".into()),
            (":path", path.into()),
            (":authority", authority),
        ]
        .map(|(name, value)| (name.to_owned(), value))
        .to_vec()
    });
    let other_headers = vec(("x-[a-d]|x-authority|authority", "[a-z/%]{1,8}|[ -~]{0,300}"), 0..6);
    let flags = vec(
        proptest::bits::u8::masked(
            Encoder::HUFFMAN_NAME
                | Encoder::HUFFMAN_VALUE
                | Encoder::WITH_INDEXING
                | Encoder::BEST_FORMAT,
        ),
        10,
    );
    (
        (pseudo_headers.prop_shuffle(), other_headers)
            .prop_map(|(pseudo_headers, other_headers)| [pseudo_headers, other_headers].concat()),
        flags,
        proptest::option::weighted(0.1, 0..=4096_u32),
        vec(any::<Index>(), 0..4),
        any::<Option<u8>>(),
        any::<bool>(),
    )
        .prop_map(|(fields, flags, table_size, split_points, padding, has_priority)| {
            TestRequest { fields, flags, table_size, split_points, padding, has_priority }
        })
}

/// Encodes one HTTP/2 frame.
fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let len = u32::try_from(payload.len()).unwrap().to_be_bytes();
    [&len[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

impl TestRequest {
    /// Encodes the request as HTTP/2 frames: the header block, followed by one DATA frame.
    fn encode(&self, encoder: &mut Encoder<'_>, stream: u32) -> Vec<u8> {
        let mut block = Vec::new();
        if let Some(size) = self.table_size {
            encoder.update_max_dynamic_size(size, &mut block).unwrap();
        }
        for ((name, value), flags) in self.fields.iter().zip(&self.flags) {
            let field = (name.clone().into_bytes(), value.clone().into_bytes(), *flags);
            encoder.encode(field, &mut block).unwrap();
        }
        let mut split_points: Vec<_> =
            self.split_points.iter().map(|split_point| split_point.index(block.len())).collect();
        split_points.sort_unstable();
        let starts = [0].into_iter().chain(split_points.iter().copied());
        let ends = split_points.iter().copied().chain([block.len()]);
        let mut frames = Vec::new();
        for (start, end) in starts.zip(ends) {
            let end_headers = if end == block.len() { END_HEADERS } else { 0 };
            let part = &block[start..end];
            if !frames.is_empty() {
                frames.extend(frame(CONTINUATION, end_headers, stream, part));
                continue;
            }
            let mut flags = end_headers;
            let mut payload = Vec::new();
            if let Some(padding) = self.padding {
                flags |= PADDED;
                payload.push(padding);
            }
            if self.has_priority {
                flags |= PRIORITY;
                payload.extend([0, 0, 0, 0, 7]);
            }
            payload.extend(part);
            payload.extend(vec![0; self.padding.unwrap_or(0).into()]);
            frames.extend(frame(HEADERS, flags, stream, &payload));
        }
        // The payload looks like an encoded authority, but a DATA frame must not be edited.
        frames.extend(frame(DATA, END_STREAM, stream, b"\x41\x04/a/b"));
        frames
    }
}

/// Decodes the bytes that a client has sent, and returns the headers of each complete request.
fn decode_requests(bytes: &[u8]) -> Vec<Vec<HeaderField>> {
    let mut rest = bytes.strip_prefix(PREFACE).unwrap();
    let mut decoder = Decoder::default();
    let mut block = Vec::new();
    let mut requests = Vec::new();
    while let [len0, len1, len2, kind, flags, _, _, _, _, after @ ..] = rest {
        let len = u32::from_be_bytes([0, *len0, *len1, *len2]) as usize;
        let Some(mut payload) = after.get(..len) else { break };
        rest = &after[len..];
        if *kind == HEADERS && flags & PADDED != 0 {
            payload = &payload[1..len - usize::from(payload[0])];
        }
        if *kind == HEADERS && flags & PRIORITY != 0 {
            payload = &payload[5..];
        }
        if *kind == HEADERS || *kind == CONTINUATION {
            block.extend_from_slice(payload);
            if flags & END_HEADERS != 0 {
                let mut fields = Vec::new();
                decoder.decode(&mut std::mem::take(&mut block), &mut fields).unwrap();
                let text = |bytes| String::from_utf8(bytes).unwrap();
                let fields = fields.into_iter().map(|(name, value, _)| (text(name), text(value)));
                requests.push(fields.collect());
            }
        }
    }
    requests
}

/// Sends `bytes` to a `Listener`, and returns the bytes that the server reads, in which the
/// listener has repaired each `:authority`. The server reads in chunks of the given `sizes`.
async fn send_through_listener(bytes: &[u8], sizes: &[usize]) -> Vec<u8> {
    let directory = temp_dir();
    let endpoint = endpoint(&directory);
    let listener = bind(&endpoint);
    let mut client = UnixStream::connect(endpoint.path()).await.unwrap();
    let mut server = listener.accept().await.unwrap();
    let write = async {
        client.write_all(bytes).await.unwrap();
        client.shutdown().await.unwrap();
    };
    let read = async {
        let mut received = Vec::new();
        for size in sizes.iter().cycle() {
            if (&mut server).take(*size as u64).read_to_end(&mut received).await.unwrap() == 0 {
                break;
            }
        }
        received
    };
    let ((), received) = tokio::join!(write, read);
    received
}

/// Feeds `bytes` to an HTTP/2 server of the `h2` crate, and returns the number of accepted requests
/// up to and including the request for `/last`.
async fn count_accepted_requests(bytes: &[u8]) -> usize {
    let (mut client, server) = tokio::io::duplex(1 << 20);
    client.write_all(bytes).await.unwrap();
    let mut server = h2::server::handshake(server).await.unwrap();
    for accepted in 1.. {
        let (request, mut respond) = server.accept().await.unwrap().unwrap();
        respond.send_response(http::Response::new(()), true).unwrap();
        if request.uri().path() == "/last" {
            return accepted;
        }
    }
    unreachable!()
}

/// Runs a future with a timeout on a new runtime, for use in the synchronous proptest cases.
fn block_on<T>(future: impl Future<Output = T>) -> T {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    runtime.enable_all().build().unwrap().block_on(with_timeout(future))
}

// Set the environment variable PROPTEST_CASES to run more cases.
proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), max_shrink_time: 30_000, ..ProptestConfig::default() })]

    #[test]
    fn listener_rewrites_only_invalid_authority_headers_so_that_an_http2_server_accepts_every_request(
        mut requests in vec(any_request("/csi.v1.Identity/Probe"), 0..12),
        last in any_request("/last"),
        sizes in vec(1..1000_usize, 1..5),
    ) {
        requests.push(last);
        let mut encoder = Encoder::with_dynamic_size(4096);
        let mut bytes = [PREFACE, &frame(SETTINGS, 0, 0, &[])].concat();
        for (request, stream) in requests.iter().zip((1..).step_by(2)) {
            bytes.extend(request.encode(&mut encoder, stream));
        }
        let received = block_on(send_through_listener(&bytes, &sizes));
        for (request, fields) in requests.iter().zip(decode_requests(&received)) {
            prop_assert_eq!(request.fields.len(), fields.len());
            for ((name, sent), (received_name, received)) in request.fields.iter().zip(&fields) {
                prop_assert_eq!(name, received_name);
                if name == ":authority" && sent.parse::<http::uri::Authority>().is_err() {
                    prop_assert_eq!(sent.len(), received.len());
                } else {
                    prop_assert_eq!(sent, received);
                }
            }
        }
        prop_assert_eq!(block_on(count_accepted_requests(&received)), requests.len());
    }

    #[test]
    fn listener_passes_malformed_http2_data_to_the_server_without_adding_or_dropping_bytes(bytes in vec(any::<u8>(), 0..1000), sizes in vec(1..100_usize, 1)) {
        let bytes = [PREFACE, &frame(HEADERS, 0, 1, &bytes), &bytes].concat();
        prop_assert_eq!(block_on(send_through_listener(&bytes, &sizes)).len(), bytes.len());
    }
}

#[tokio::test]
async fn client_channel_sends_the_http2_authority_header_that_its_options_select() {
    let directory = temp_dir();
    let endpoint = endpoint(&directory);
    let listener = UnixListener::bind(endpoint.path()).unwrap();
    let path = endpoint.path().to_str().unwrap();
    for (authority, expected) in [
        (Authority::Localhost, "localhost"),
        (Authority::Path, path),
        (Authority::EncodedPath, &path.replace('/', "%2F")),
    ] {
        let mut client = client(&endpoint, authority);
        let call = tokio::spawn(async move { client.get_info(InfoRequest {}).await });
        let (mut stream, _) = listener.accept().await.unwrap();
        stream.write_all(&frame(SETTINGS, 0, 0, &[])).await.unwrap();
        let mut bytes = Vec::new();
        while bytes.len() < PREFACE.len() || decode_requests(&bytes).is_empty() {
            with_timeout(stream.read_buf(&mut bytes)).await.unwrap();
        }
        let authority = (":authority".to_owned(), expected.to_owned());
        assert!(decode_requests(&bytes)[0].contains(&authority), "{expected}");
        call.abort();
    }
}
