//! Tests of serving on a socket: the limits for clients, the shutdown, and a deleted socket.

use std::fs;
use std::sync::mpsc;
use std::time::Duration;

use csi_proto::pluginregistration::v1::InfoRequest;
use grpc_socket::{Authority, ConnectError, Limits, ServeError, ServeOptions};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tonic::Code;

use crate::{TEST_TIMEOUT, TestServer, run_unprivileged, with_timeout};

/// Returns all bytes that the server sends on a connection before the server closes the connection.
async fn read_until_closed(mut stream: UnixStream) -> Vec<u8> {
    let mut received = Vec::new();
    // The read fails with a reset if the server closes without having read all data.
    let _ = with_timeout(stream.read_to_end(&mut received)).await;
    received
}

#[tokio::test]
async fn grpc_service_can_read_the_process_id_of_its_client() {
    let server = TestServer::start(ServeOptions::default());
    let info = server.client().get_info(InfoRequest {}).await.unwrap().into_inner();
    assert_eq!(info.name, std::process::id().to_string());
}

#[tokio::test]
async fn server_shutdown_removes_the_socket_and_lets_running_calls_finish() {
    let server = TestServer::start(ServeOptions { grace: TEST_TIMEOUT, ..ServeOptions::default() });
    let idle_client = server.client();
    idle_client.clone().get_info(InfoRequest {}).await.unwrap();
    let call = server.start_pending_call(Authority::Path).await;
    server.stop.send(()).unwrap();
    let socket_removed = async {
        while server.endpoint.path().exists() {
            tokio::task::yield_now().await;
        }
    };
    with_timeout(socket_removed).await;
    assert!(!call.is_finished());
    server.service.may_respond.send_replace(true);
    with_timeout(call).await.unwrap().unwrap();
    with_timeout(server.result).await.unwrap().unwrap();
}

#[tokio::test]
async fn running_calls_are_aborted_when_the_shutdown_grace_period_ends_or_the_server_is_dropped() {
    for is_dropped in [false, true] {
        let grace = Duration::from_millis(50);
        let server = TestServer::start(ServeOptions { grace, ..ServeOptions::default() });
        let call = server.start_pending_call(Authority::Localhost).await;
        if is_dropped {
            server.result.abort();
        } else {
            server.stop.send(()).unwrap();
            with_timeout(server.result).await.unwrap().unwrap();
        }
        assert_eq!(with_timeout(call).await.unwrap().unwrap_err().code(), Code::Unavailable);
        server.service.wait_for_pending_calls(0).await;
        assert!(!server.endpoint.path().exists());
    }
}

#[tokio::test]
async fn the_server_cancels_a_call_when_its_client_disconnects() {
    let server = TestServer::start(ServeOptions::default());
    for authority in [Authority::Localhost, Authority::Path].repeat(20) {
        let call = server.start_pending_call(authority).await;
        call.abort();
        server.service.wait_for_pending_calls(0).await;
    }
}

#[tokio::test(start_paused = true)]
async fn server_disconnects_only_clients_that_exceed_max_connections_or_never_send_data_or_send_garbage()
 {
    // The paused clock does not advance by itself while a blocking task runs.
    let (release_clock, released) = mpsc::channel();
    tokio::task::spawn_blocking(move || released.recv_timeout(TEST_TIMEOUT));
    let limits =
        Limits { max_connections: 2, preface_timeout: Duration::from_secs(2), ..Limits::default() };
    let server = TestServer::start(ServeOptions { limits, ..ServeOptions::default() });
    let connect = || UnixStream::connect(server.endpoint.path());

    let mut client = server.client();
    client.get_info(InfoRequest {}).await.unwrap();
    let idle_connection = connect().await.unwrap();
    // The third connection exceeds the limit, so the server closes it.
    assert_eq!(read_until_closed(connect().await.unwrap()).await, b"");
    // After another call, the server has started the timer of the idle connection.
    client.get_info(InfoRequest {}).await.unwrap();
    tokio::time::advance(Duration::from_secs(2)).await;
    assert_eq!(read_until_closed(idle_connection).await, b"");
    // A new client fits under the limit again. The first client is still connected, because the
    // timeout applies only before a client's first bytes.
    server.client().get_info(InfoRequest {}).await.unwrap();
    client.get_info(InfoRequest {}).await.unwrap();

    // A client that sends too much loses its connection, and the others do not notice.
    let mut flood = connect().await.unwrap();
    let _ = with_timeout(flood.write_all(&vec![0xff; 1 << 20])).await;
    read_until_closed(flood).await;
    client.get_info(InfoRequest {}).await.unwrap();
    release_clock.send(()).expect("takes too long");
}

#[test]
fn server_accepts_connections_only_from_users_in_its_list_of_allowed_uids() {
    run_unprivileged(async || {
        let own_uid = rustix::process::geteuid().as_raw();
        for (uid, is_allowed) in [(own_uid, true), (own_uid + 1, false)] {
            let limits = Limits { allow_uids: Some(vec![uid]), ..Limits::default() };
            let server = TestServer::start(ServeOptions { limits, ..ServeOptions::default() });
            let result = server.client().get_info(InfoRequest {}).await;
            assert_eq!(result.is_ok(), is_allowed, "{result:?}");
        }
    });
}

#[tokio::test]
async fn server_recreates_its_deleted_socket_by_default_and_stops_with_an_error_if_that_is_turned_off()
 {
    let server = TestServer::start(ServeOptions::default());
    fs::remove_file(server.endpoint.path()).unwrap();
    let mut client = server.client();
    let status = client.get_info(InfoRequest {}).await.unwrap_err();
    assert!(matches!(ConnectError::of(&status), Some(ConnectError::NotFound { .. })));
    let socket_restored = async {
        while client.get_info(InfoRequest {}).await.is_err() {
            tokio::task::yield_now().await;
        }
    };
    with_timeout(socket_restored).await;

    let server =
        TestServer::start(ServeOptions { restore_socket: false, ..ServeOptions::default() });
    // A socket that is replaced by another file counts as deleted, and the server keeps that file.
    fs::remove_file(server.endpoint.path()).unwrap();
    fs::write(server.endpoint.path(), "data").unwrap();
    let error = with_timeout(server.result).await.unwrap().unwrap_err();
    assert!(matches!(error, ServeError::SocketDeleted(_)));
    assert!(server.endpoint.path().exists());
}
