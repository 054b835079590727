//! Tests of connecting to a socket, of the errors when connecting fails, and of `PathWatch`.

use std::fs;
use std::io::{Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::time::Duration;

use csi_proto::pluginregistration::v1::InfoRequest;
use csi_proto::pluginregistration::v1::registration_client::RegistrationClient;
use grpc_socket::{Channel, ConnectOptions, Endpoint, PathWatch, ServeOptions};
use tokio::time::Instant;
use tonic::Code;

use crate::{TEST_TIMEOUT, TestServer, run_unprivileged, temp_dir, with_timeout};

/// Connects to the socket at `path`, expects the connection to fail, and returns the error message.
async fn connect_error(path: &Path, timeout: Duration) -> String {
    let options = ConnectOptions { timeout, ..ConnectOptions::default() };
    let channel = Channel::new(Endpoint::from_path(path).unwrap(), &options);
    with_timeout(channel.connect()).await.unwrap_err().to_string()
}

#[tokio::test]
async fn connect_error_says_which_path_component_is_missing_or_that_no_process_listens_on_the_socket()
 {
    let directory = temp_dir();
    let root = directory.path().display();
    fs::write(directory.path().join("file"), "").unwrap();
    drop(UnixListener::bind(directory.path().join("stale.sock")).unwrap());
    for (name, expected) in [
        ("a.sock", format!("no socket at {root}/a.sock: {root}/a.sock does not exist")),
        ("a/b/c.sock", format!("no socket at {root}/a/b/c.sock: {root}/a does not exist")),
        ("file/a.sock", format!("no socket at {root}/file/a.sock: {root}/file is not a directory")),
        ("file", format!("no socket at {root}/file: the file is not a socket")),
        ("stale.sock", format!("no process listens on {root}/stale.sock")),
    ] {
        assert_eq!(connect_error(&directory.path().join(name), TEST_TIMEOUT).await, expected);
    }
}

#[test]
fn connecting_without_permission_returns_an_error_that_names_the_inaccessible_directory_or_socket()
{
    let directory = temp_dir();
    let inner_directory = directory.path().join("inner");
    let path = inner_directory.join("a.sock");
    fs::create_dir(&inner_directory).unwrap();
    let _server = UnixListener::bind(&path).unwrap();
    let set_mode = |path: &Path, mode| {
        fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
    };
    set_mode(directory.path(), 0o755);
    for (directory_mode, socket_mode, element, mode) in
        [(0o644, 0o777, &inner_directory, "0644"), (0o755, 0o555, &path, "0555")]
    {
        set_mode(&path, socket_mode);
        set_mode(&inner_directory, directory_mode);
        let error = run_unprivileged(async || connect_error(&path, TEST_TIMEOUT).await);
        set_mode(&inner_directory, 0o755);
        let expected_start =
            format!("no permission to connect to {}: {} has", path.display(), element.display());
        assert!(error.starts_with(&expected_start), "{error}");
        assert!(error.contains(&format!("mode {mode}, and this process runs as ")), "{error}");
    }
}

#[tokio::test]
async fn connecting_to_a_non_grpc_server_fails_with_an_error_that_describes_its_response() {
    for (response, timeout, expected) in [
        (
            Some("HTTP/1.1 400 Bad Request\r\n\r\n"),
            TEST_TIMEOUT,
            "it answered \"HTTP/1.1 400 Bad Request\"",
        ),
        (Some(""), TEST_TIMEOUT, "it closed the connection"),
        (None, Duration::from_millis(100), "no answer within 100ms"),
    ] {
        let directory = temp_dir();
        let path = directory.path().join("a.sock");
        let listener = UnixListener::bind(&path).unwrap();
        let server = tokio::task::spawn_blocking(move || {
            let (mut stream, _) = listener.accept().unwrap();
            match response {
                Some(response) => {
                    stream.read_exact(&mut [0; 24]).unwrap();
                    stream.write_all(response.as_bytes()).unwrap();
                }
                None => drop(stream.read_to_end(&mut Vec::new())),
            }
        });
        let expected = format!("no gRPC server on {}: {expected}", path.display());
        assert_eq!(connect_error(&path, timeout).await, expected);
        with_timeout(server).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_call_waits_for_a_silent_server_even_if_the_queue_of_new_connections_is_full() {
    let directory = temp_dir();
    let endpoint = Endpoint::from_path(directory.path().join("a.sock")).unwrap();
    let listener = UnixListener::bind(endpoint.path()).unwrap();
    rustix::net::listen(&listener, 0).unwrap();
    // The first connection fills the queue.
    for _ in 0..2 {
        let channel = Channel::new(endpoint.clone(), &ConnectOptions::default());
        let mut client = RegistrationClient::new(channel);
        let call = client.get_info(InfoRequest {});
        let result = tokio::time::timeout(Duration::from_secs(60), call).await;
        assert!(result.is_err(), "{result:?}");
    }
    listener.set_nonblocking(true).unwrap();
    let queued_connections = listener.incoming().map_while(Result::ok);
    assert_eq!(queued_connections.count(), 1);
}

#[tokio::test]
async fn client_channel_reconnects_after_the_server_restarts() {
    let mut server = TestServer::start(ServeOptions::default());
    let channel = Channel::new(server.endpoint.clone(), &ConnectOptions::default());
    let mut client = RegistrationClient::new(channel.clone());
    for _ in 0..3 {
        client.get_info(InfoRequest {}).await.unwrap();
        server.stop.send(()).unwrap();
        with_timeout(server.result).await.unwrap().unwrap();
        with_timeout(channel.closed()).await;
        server = TestServer::start_in(server.directory, ServeOptions::default());
    }
}

#[tokio::test]
async fn a_pinned_channel_works_until_the_server_restarts_and_never_reaches_the_new_server() {
    let get_info = async |channel: &Channel| {
        RegistrationClient::new(channel.clone()).get_info(InfoRequest {}).await
    };
    let server = TestServer::start(ServeOptions::default());
    let channel = Channel::new(server.endpoint.clone(), &ConnectOptions::default());
    assert_eq!(get_info(&channel.pinned().await).await.unwrap_err().code(), Code::Unavailable);
    get_info(&channel).await.unwrap();
    let pinned = channel.pinned().await;
    get_info(&pinned).await.unwrap();

    server.stop.send(()).unwrap();
    with_timeout(server.result).await.unwrap().unwrap();
    with_timeout(pinned.closed()).await;
    let _server = TestServer::start_in(server.directory, ServeOptions::default());
    get_info(&channel).await.unwrap();
    assert_eq!(get_info(&pinned).await.unwrap_err().code(), Code::Unavailable);
}

#[tokio::test(start_paused = true)]
async fn file_watcher_wakes_up_immediately_when_the_watched_file_is_created_or_deleted() {
    let directory = temp_dir();
    let inner_directory = directory.path().join("a/b");
    let path = inner_directory.join("file");
    let mut watch = PathWatch::new(&path);
    let start = Instant::now();
    // The paused clock stands still while the blocking task changes the file.
    with_timeout(async {
        for _ in 0..20 {
            for should_exist in [true, false] {
                let change = tokio::task::spawn_blocking({
                    let root = directory.path().join("a");
                    let inner_directory = inner_directory.clone();
                    let path = path.clone();
                    move || {
                        if should_exist {
                            fs::create_dir_all(inner_directory)?;
                            fs::write(path, "")
                        } else {
                            fs::remove_dir_all(root)
                        }
                    }
                });
                while path.exists() != should_exist {
                    watch.changed().await;
                }
                change.await.unwrap().unwrap();
            }
        }
    })
    .await;
    // Without inotify events, each step would take up to a second.
    assert!(start.elapsed() < Duration::from_secs(5), "{:?}", start.elapsed());
}
