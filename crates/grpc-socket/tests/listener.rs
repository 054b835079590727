//! Tests of binding a socket: its permissions, the files that it replaces, and races between
//! servers.

use std::fs;
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt, symlink};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use grpc_socket::{BindError, BindOptions, Endpoint, Listener};

use crate::{bind, endpoint, run_unprivileged, temp_dir};

/// Returns the names of all files in a directory, including hidden files.
fn file_names(directory: &Path) -> Vec<String> {
    let entries = fs::read_dir(directory).unwrap();
    entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect()
}

#[tokio::test]
async fn bind_applies_the_configured_mode_and_group_and_dropping_the_listener_removes_the_socket() {
    let directory = temp_dir();
    let endpoint = endpoint(&directory);
    let group = rustix::process::getegid().as_raw();
    for mode in [0o600, 0o660, 0o666] {
        let listener =
            Listener::bind(&endpoint, &BindOptions { mode, group: Some(group) }).unwrap();
        let metadata = fs::symlink_metadata(endpoint.path()).unwrap();
        assert!(metadata.file_type().is_socket());
        assert_eq!((metadata.mode() & 0o7777, metadata.gid()), (mode, group));
        assert_eq!(file_names(directory.path()), ["test.sock"]);
        drop(listener);
        assert!(file_names(directory.path()).is_empty());
    }
}

#[tokio::test]
async fn bind_replaces_an_old_socket_file_on_which_no_process_listens() {
    let directory = temp_dir();
    let endpoint = endpoint(&directory);
    drop(UnixListener::bind(endpoint.path()).unwrap());
    // A process that is killed during a bind leaves the hidden temporary name behind.
    drop(UnixListener::bind(directory.path().join(".bind~")).unwrap());
    let _listener = bind(&endpoint);
    UnixStream::connect(endpoint.path()).unwrap();
    assert_eq!(file_names(directory.path()), ["test.sock"]);
}

#[tokio::test]
async fn socket_in_a_kubelet_watched_directory_also_keeps_its_temporary_name_until_the_first_client_connects()
 {
    let directory = temp_dir();
    let endpoint = endpoint(&directory);
    for (is_stale, has_client) in [(false, false), (false, true), (true, false), (true, true)] {
        if is_stale {
            drop(UnixListener::bind(endpoint.path()).unwrap());
        }
        let listener = Listener::bind_watched(&endpoint, &BindOptions::default()).unwrap();
        let second = Listener::bind_watched(&endpoint, &BindOptions::default());
        assert!(matches!(second, Err(BindError::InUse { .. })));
        assert!(directory.path().join(".bind~").exists());
        if has_client {
            let _client = UnixStream::connect(endpoint.path()).unwrap();
            listener.accept().await.unwrap();
            assert_eq!(file_names(directory.path()), ["test.sock"]);
            UnixStream::connect(endpoint.path()).unwrap();
        }
        drop(listener);
        assert!(file_names(directory.path()).is_empty());
    }
}

#[tokio::test]
async fn bind_fails_and_changes_nothing_if_the_path_is_occupied_or_its_directory_is_missing() {
    let directory = temp_dir();
    let endpoint = endpoint(&directory);
    let path = endpoint.path();
    let assert_bind_fails = |expected: String| {
        let before = fs::symlink_metadata(path).map(|metadata| metadata.ino()).ok();
        let error = Listener::bind(&endpoint, &BindOptions::default()).unwrap_err();
        assert_eq!(error.to_string(), expected);
        assert_eq!(fs::symlink_metadata(path).map(|metadata| metadata.ino()).ok(), before);
    };

    let server = UnixListener::bind(path).unwrap();
    let path_text = path.display();
    assert_bind_fails(format!("socket {path_text} is in use by process {}", std::process::id()));
    fs::remove_file(path).unwrap();
    drop(server);

    fs::write(path, "data").unwrap();
    assert_bind_fails(format!("{path_text} exists and is not a socket"));
    fs::remove_file(path).unwrap();

    symlink("elsewhere", path).unwrap();
    assert_bind_fails(format!("{path_text} exists and is not a socket"));

    fs::remove_dir_all(directory.path()).unwrap();
    let missing = directory.path().display();
    assert_bind_fails(format!("cannot create socket {path_text}: {missing} does not exist"));
}

#[test]
fn bind_error_names_the_directory_or_the_group_for_which_the_process_lacks_permission() {
    let directory = temp_dir();
    let endpoint = endpoint(&directory);
    let error = |directory_mode, group| {
        let permissions = fs::Permissions::from_mode(directory_mode);
        fs::set_permissions(directory.path(), permissions).unwrap();
        let options = BindOptions { group, ..BindOptions::default() };
        run_unprivileged(async || Listener::bind(&endpoint, &options)).unwrap_err().to_string()
    };
    let denied = error(0o555, None);
    let expected_start = format!(
        "cannot create socket {}: {} has owner ",
        endpoint.path().display(),
        directory.path().display()
    );
    assert!(
        denied.starts_with(&expected_start) && denied.contains("mode 0555, and this "),
        "{denied}"
    );

    let wrong_group = error(0o777, Some(0));
    assert!(wrong_group.contains("cannot set group 0: Operation not permitted"), "{wrong_group}");
    assert!(file_names(directory.path()).is_empty());
}

#[tokio::test]
async fn dropping_a_listener_does_not_delete_the_socket_of_a_newer_listener_at_the_same_path() {
    let directory = temp_dir();
    let endpoint = endpoint(&directory);
    let listener = bind(&endpoint);
    fs::remove_file(endpoint.path()).unwrap();
    let _successor = bind(&endpoint);
    drop(listener);
    UnixStream::connect(endpoint.path()).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn exactly_one_of_several_concurrent_binds_to_the_same_socket_path_succeeds() {
    let directory = temp_dir();
    let endpoint = endpoint(&directory);
    for _ in 0..20 {
        drop(UnixListener::bind(endpoint.path()).unwrap());
        let start = Instant::now();
        let binding = (0..8).map(|_| {
            let endpoint = endpoint.clone();
            tokio::spawn(async move { Listener::bind(&endpoint, &BindOptions::default()) })
        });
        let mut listeners = Vec::new();
        for result in binding.collect::<Vec<_>>() {
            match result.await.unwrap() {
                Ok(listener) => listeners.push(listener),
                // A bind gives up if a stalled thread holds the directory's lock for a second.
                Err(BindError::Failed { reason, .. }) => {
                    assert!(reason.contains("keeps the directory locked"), "{reason}");
                    assert!(start.elapsed() >= Duration::from_secs(1));
                }
                Err(error) => assert!(matches!(error, BindError::InUse { .. }), "{error}"),
            }
        }
        assert_eq!(listeners.len(), 1);
    }
}

#[tokio::test]
async fn a_client_can_connect_as_soon_as_the_socket_file_exists() {
    let directory = temp_dir();
    let path = |round| directory.path().join(format!("{round}.sock"));
    let done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            for round in 0..100 {
                while !path(round).exists() && !done.load(Relaxed) {}
                UnixStream::connect(path(round)).unwrap();
            }
        });
        let endpoints = (0..100).map(|round| Endpoint::from_path(path(round)).unwrap());
        let listeners: Vec<_> = endpoints.map(|endpoint| bind(&endpoint)).collect();
        done.store(true, Relaxed);
        // Returning the listeners keeps them open until the client thread has finished.
        listeners
    });
}
