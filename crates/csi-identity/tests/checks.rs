//! Tests of each kind of background check, and of the effect of a failed check on Probe.

use std::fs;
use std::future::pending;
use std::io::{Read, Write};
use std::net::TcpListener;
use std::path::Path;
use std::thread;
use std::time::Duration;

use csi_identity::{Check, Endpoint, Listener, OnFailure, Readiness};
use tonic::service::Routes;

use crate::{RunningPlugin, eventually, new_plugin};

/// Runs a driver with this one check, and returns the driver's readiness after the check's first
/// result.
pub(crate) async fn first_check_result(check: Check) -> Readiness {
    let plugin = new_plugin().check("it", check);
    let readiness = plugin.readiness();
    let running = RunningPlugin::start(plugin);
    let unknown = readiness.get();
    let result = eventually(async || Some(readiness.get()).filter(|now| *now != unknown)).await;
    running.stop().await;
    result
}

/// Starts a local HTTP server that returns `status` and the body "all is well" for every request.
/// Returns the URL of the server.
fn start_web_server(status: &'static str) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    thread::spawn(move || {
        for stream in listener.incoming() {
            let mut stream = stream.unwrap();
            let _ = stream.read(&mut [0; 1024]);
            let _ = write!(stream, "HTTP/1.1 {status}\r\nconnection: close\r\n\r\nall is well");
        }
    });
    format!("http://{address}/health")
}

#[tokio::test]
async fn each_kind_of_check_passes_for_a_healthy_target_and_otherwise_reports_the_reason() {
    let folder = tempfile::tempdir().unwrap();
    let missing = folder.path().join("missing");
    let port = TcpListener::bind("127.0.0.1:0").unwrap();
    let open = port.local_addr().unwrap().to_string();
    let closed = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().to_string();
    let (good, bad) = (start_web_server("200 OK"), start_web_server("503 Service Unavailable"));
    let http = |url: &str| Check::http(url).unwrap();
    let ready = RunningPlugin::start(new_plugin());
    let starting = RunningPlugin::start(new_plugin().check("disk", Check::path(&missing)));
    let other = Endpoint::from_path(folder.path().join("other.sock")).unwrap();
    let listener = Listener::bind(&other, &Default::default()).unwrap();
    let health = Routes::new(tonic_health::server::health_reporter().1);
    tokio::spawn(grpc_socket::serve(listener, health, Default::default(), pending()));

    for (check, failure) in [
        (Check::tcp(&open).unwrap(), None),
        (http(&good.replace("/health", "?query")), None),
        (Check::tcp(&closed).unwrap(), Some("Connection refused")),
        (Check::tcp(&open.replace("127.0.0.1", "localhost")).unwrap(), None),
        (http(&good), None),
        (http(&good).body("well"), None),
        (http(&good).body("bad"), Some("does not contain \"bad\"")),
        (http(&good).status(401), Some("returned 200 OK")),
        (http(&bad), Some("returned 503 Service Unavailable")),
        (http(&bad).status(503), None),
        (Check::exec(["true"]), None),
        (
            Check::exec(["sh", "-c", "echo disk is full >&2; exit 3"]),
            Some("exit status: 3: disk is full"),
        ),
        (Check::exec(["/no/such/program"]), Some("No such file or directory")),
        (Check::path(folder.path()), None),
        (Check::path(&missing), Some("No such file or directory")),
        (Check::mount("/proc"), None),
        (Check::mount("/proc").fs_type("xfs"), Some("proc is mounted at /proc")),
        (Check::mount(folder.path()), Some("nothing is mounted at")),
        (Check::grpc(ready.endpoint.clone()), None),
        (Check::grpc(starting.endpoint.clone()), Some("is starting")),
        (Check::grpc(other.clone()), None),
        (Check::grpc(other).health_service("disks"), Some("NOT_FOUND")),
        (Check::grpc("/no/csi.sock".parse().unwrap()), Some("/no")),
    ] {
        let description = format!("{check:?}");
        let result = first_check_result(check.timeout(Duration::from_secs(5))).await;
        match (result, failure) {
            (Readiness::Ready, None) => {}
            (Readiness::Starting(reason), Some(expected)) if reason.contains(expected) => {}
            (result, _) => panic!("{description}: {result:?}"),
        }
    }
}

#[test]
fn creating_a_check_with_an_invalid_address_or_url_fails() {
    for invalid in ["array", "array:", "array:x", ":3260", ""] {
        let error = Check::tcp(invalid).unwrap_err().to_string();
        assert_eq!(error, format!("invalid address {invalid:?}: expected host:port"));
    }
    for invalid in [
        "array",
        "ftp://array/",
        "http://array:80888/",
        "http:///health",
        "http://me:secret@array/",
    ] {
        let error = Check::http(invalid).unwrap_err().to_string();
        let expected = format!("invalid URL {invalid:?}: expected http://host[:port]/path");
        assert!(error.starts_with(&expected), "{error}");
    }
    assert_eq!(Check::http("https://array/").is_ok(), cfg!(feature = "https"));
}

#[tokio::test]
async fn probe_reports_ready_only_while_the_check_passes() {
    let folder = tempfile::tempdir().unwrap();
    let pool = folder.path().join("pool");
    let quick = |check: Check| check.interval(Duration::from_millis(5)).failure_threshold(2);
    let waiting = RunningPlugin::start(new_plugin().check("pool", quick(Check::path(&pool))));
    let failing = quick(Check::path(&pool)).on_failure(OnFailure::Error);
    let failing = RunningPlugin::start(new_plugin().check("pool", failing));
    let failure = format!("pool: {}: No such file or directory (os error 2)", pool.display());

    for plugin in [&waiting, &failing] {
        assert_eq!(plugin.client.probe().await.unwrap(), Some(false));
    }
    fs::write(&pool, "").unwrap();
    for plugin in [&waiting, &failing] {
        eventually(async || plugin.client.probe().await.unwrap().filter(|ready| *ready)).await;
    }
    fs::remove_file(&pool).unwrap();
    eventually(async || waiting.client.probe().await.unwrap().filter(|ready| !ready)).await;
    let error = eventually(async || failing.client.probe().await.err()).await;
    assert_eq!(error.to_string(), format!("FAILED_PRECONDITION: NOT_READY: {failure}"));
}

#[tokio::test]
async fn an_exec_check_that_times_out_kills_the_command_and_its_child_processes() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("pids");
    let script = format!("sleep 1000 & echo $$ $! > {}; wait", file.display());
    let check = Check::exec(["sh", "-c", &script]).timeout(Duration::from_millis(200));
    let plugin = new_plugin().check("it", check.interval(Duration::from_millis(1)));
    let readiness = plugin.readiness();
    let running = RunningPlugin::start(plugin);

    let started = async || fs::read_to_string(&file).ok().filter(|pids| pids.ends_with('\n'));
    for pid in eventually(started).await.split_whitespace() {
        eventually(async || (!Path::new("/proc").join(pid).exists()).then_some(())).await;
    }
    let failure = Readiness::waiting("it: no result within 200ms");
    eventually(async || (readiness.get() == failure).then_some(())).await;
    running.stop().await;
}
