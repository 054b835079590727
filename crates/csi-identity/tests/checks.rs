//! Tests of each kind of background check, and of the effect of a failed check on Probe.

use std::fs;
use std::future::pending;
use std::io::{Read, Write};
use std::net::TcpListener;
use std::process::Command;
use std::thread;
use std::time::Duration;

use csi_identity::{Check, Endpoint, Listener, OnFailure, Readiness};
use tokio::time::advance;
use tonic::service::Routes;

use crate::{
    HeldClock, RunningPlugin, TEST_TIMEOUT, eventually, new_plugin, reserve_port, temp_dir,
    wait_until,
};

/// Runs a driver with this one check, and returns the driver's readiness after the check's first
/// result.
pub(crate) async fn first_check_result(check: Check) -> Readiness {
    let plugin = new_plugin().check("it", check);
    let readiness = plugin.readiness();
    let running = RunningPlugin::start(plugin);
    let unchecked = readiness.get();
    let result = eventually(async || {
        let current = readiness.get();
        if current == unchecked { None } else { Some(current) }
    })
    .await;
    running.stop().await;
    result
}

/// Returns whether a process no longer exists, or is a zombie that another process has to reap. The
/// first process of a container may never reap orphans.
fn has_ended(pid: &str) -> bool {
    let Ok(status) = fs::read_to_string(format!("/proc/{pid}/status")) else { return true };
    status.contains("State:\tZ") && !status.contains(&format!("PPid:\t{}\n", std::process::id()))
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
async fn each_kind_of_health_check_passes_for_a_healthy_target_and_reports_why_an_unhealthy_one_fails()
 {
    let directory = temp_dir();
    let missing = directory.path().join("missing");
    let tcp_listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let open_address = tcp_listener.local_addr().unwrap().to_string();
    let closed_port = reserve_port();
    let closed_address = closed_port.local_addr().unwrap().to_string();
    let healthy_url = start_web_server("200 OK");
    let unhealthy_url = start_web_server("503 Service Unavailable");
    let http = |url: &str| Check::http(url).unwrap();
    let ready = RunningPlugin::start(new_plugin());
    let starting = RunningPlugin::start(new_plugin().check("disk", Check::path(&missing)));
    let health_only_endpoint = Endpoint::from_path(directory.path().join("other.sock")).unwrap();
    let listener = Listener::bind(&health_only_endpoint, &Default::default()).unwrap();
    let health = Routes::new(tonic_health::server::health_reporter().1);
    tokio::spawn(grpc_socket::serve(listener, health, Default::default(), pending()));

    for (check, failure) in [
        (Check::tcp(&open_address).unwrap(), None),
        (http(&healthy_url.replace("/health", "?query")), None),
        (Check::tcp(&closed_address).unwrap(), Some("Connection refused")),
        (Check::tcp(&open_address.replace("127.0.0.1", "localhost")).unwrap(), None),
        (http(&healthy_url), None),
        (http(&healthy_url).body("well"), None),
        (http(&healthy_url).body("bad"), Some("does not contain \"bad\"")),
        (http(&healthy_url).status(401), Some("returned 200 OK")),
        (http(&unhealthy_url), Some("returned 503 Service Unavailable")),
        (http(&unhealthy_url).status(503), None),
        (Check::exec(["true"]), None),
        (
            Check::exec(["sh", "-c", "echo disk is full >&2; exit 3"]),
            Some("exit status: 3: disk is full"),
        ),
        (Check::exec(["sh", "-c", "head -c 300000 /dev/zero >&2"]), None),
        (
            Check::exec([
                "sh",
                "-c",
                "(head -c 300000 /dev/zero; echo; echo no login) >&2; exit 3",
            ]),
            Some("exit status: 3: no login"),
        ),
        (Check::exec(["/no/such/program"]), Some("No such file or directory")),
        (Check::path(directory.path()), None),
        (Check::path(&missing), Some("No such file or directory")),
        (Check::mount("/proc"), None),
        (Check::mount("/proc").fs_type("xfs"), Some("proc is mounted at /proc")),
        (Check::mount(directory.path()), Some("nothing is mounted at")),
        (Check::grpc(ready.endpoint.clone()), None),
        (Check::grpc(starting.endpoint.clone()), Some("is starting")),
        (Check::grpc(health_only_endpoint.clone()), None),
        (Check::grpc(health_only_endpoint).health_service("disks"), Some("NOT_FOUND")),
        (Check::grpc("/no/csi.sock".parse().unwrap()), Some("/no")),
    ] {
        let description = format!("{check:?}");
        let result = first_check_result(check.timeout(TEST_TIMEOUT)).await;
        match (result, failure) {
            (Readiness::Ready, None) => {}
            (Readiness::Starting(reason), Some(expected)) if reason.contains(expected) => {}
            (result, _) => panic!("{description}: {result:?}"),
        }
    }
}

#[test]
fn creating_a_tcp_or_http_health_check_with_an_invalid_address_or_url_fails() {
    for invalid in ["array", "array:", "array:x", ":3260", ""] {
        let error = Check::tcp(invalid).unwrap_err().to_string();
        assert_eq!(error, format!("invalid address {invalid:?}: expected host:port"));
    }
    for invalid in ["array", "ftp://array/", "http://array:80888/", "http:///health"] {
        let error = Check::http(invalid).unwrap_err().to_string();
        let expected = format!("invalid URL {invalid:?}: expected http://host[:port]/path");
        assert!(error.starts_with(&expected), "{error}");
    }
    assert_eq!(Check::http("https://array/").is_ok(), cfg!(feature = "https"));
}

#[tokio::test]
async fn probe_reports_ready_only_while_the_background_health_check_of_the_driver_passes() {
    let directory = temp_dir();
    let pool = directory.path().join("pool");
    let with_short_interval = |check: Check| {
        check.interval(Duration::from_millis(5)).timeout(TEST_TIMEOUT).failure_threshold(2)
    };
    let waiting =
        RunningPlugin::start(new_plugin().check("pool", with_short_interval(Check::path(&pool))));
    let fatal_check = with_short_interval(Check::path(&pool)).on_failure(OnFailure::Error);
    let failing = RunningPlugin::start(new_plugin().check("pool", fatal_check));
    let failure = format!("pool: {}: No such file or directory (os error 2)", pool.display());

    for plugin in [&waiting, &failing] {
        assert_eq!(plugin.client.probe().await.unwrap(), Some(false));
    }
    fs::write(&pool, "").unwrap();
    for plugin in [&waiting, &failing] {
        wait_until(async || plugin.client.probe().await.unwrap() == Some(true)).await;
    }
    fs::remove_file(&pool).unwrap();
    wait_until(async || waiting.client.probe().await.unwrap() == Some(false)).await;
    let error = eventually(async || failing.client.probe().await.err()).await;
    assert_eq!(error.to_string(), format!("FAILED_PRECONDITION: NOT_READY: {failure}"));
}

/// Returns the readiness of a driver that has been ready, after its function check has begun to fail.
async fn readiness_after_an_outage(configure: fn(Check) -> Check) -> Readiness {
    let directory = temp_dir();
    let array = directory.path().to_owned();
    let log_in = move || if array.exists() { Ok(()) } else { Err("refused".to_owned()) };
    let check = Check::function(log_in).interval(Duration::from_millis(5)).timeout(TEST_TIMEOUT);
    let plugin = new_plugin().check("login", configure(check));
    let readiness = plugin.readiness();
    let _running = RunningPlugin::start(plugin);
    wait_until(async || readiness.get() == Readiness::Ready).await;
    drop(directory);
    wait_until(async || readiness.get() != Readiness::Ready).await;
    readiness.get()
}

#[tokio::test]
async fn a_failed_function_check_asks_for_no_restart_by_default() {
    let readiness = readiness_after_an_outage(|check| check).await;
    assert_eq!(readiness, Readiness::waiting("login: refused"));
}

#[tokio::test]
async fn a_failed_function_check_asks_for_a_restart_with_on_failure_error() {
    let readiness = readiness_after_an_outage(|check| check.on_failure(OnFailure::Error)).await;
    assert_eq!(readiness, Readiness::broken("login: refused"));
}

#[tokio::test(start_paused = true)]
async fn an_exec_health_check_that_times_out_kills_the_command_and_its_child_processes() {
    let clock = HeldClock::new();
    let directory = temp_dir();
    let pid_file = directory.path().join("pids");
    let script = format!("sleep 1000 & echo $$ $! > {}; wait", pid_file.display());
    let check = Check::exec(["sh", "-c", &script]).timeout(Duration::from_millis(200));
    let plugin = new_plugin().check("it", check);
    let readiness = plugin.readiness();
    let running = RunningPlugin::start(plugin);

    let read_pids = || fs::read_to_string(&pid_file).unwrap_or_default();
    clock.wait_until(|| read_pids().ends_with('\n')).await;
    assert!(!read_pids().split_whitespace().any(has_ended));
    advance(Duration::from_millis(200)).await;
    clock.wait_until(|| read_pids().split_whitespace().all(has_ended)).await;
    let failure = Readiness::waiting("it: no result within 200ms");
    clock.wait_until(|| readiness.get() == failure).await;
    running.stop().await;
}

#[tokio::test]
async fn an_exec_check_with_an_endless_output_times_out() {
    let check = Check::exec(["sh", "-c", "cat /dev/zero >&2"]).timeout(Duration::from_millis(200));
    assert_eq!(first_check_result(check).await, Readiness::waiting("it: no result within 200ms"));
}

#[tokio::test]
#[ignore = "needs root and bindfs"]
async fn a_mount_check_fails_after_the_server_of_a_fuse_mount_has_died() {
    let directory = temp_dir();
    let [source, target] = ["source", "target"].map(|name| directory.path().join(name));
    fs::create_dir(&source).unwrap();
    fs::create_dir(&target).unwrap();
    let mut server = Command::new("bindfs").arg("-f").args([&source, &target]).spawn().unwrap();
    wait_until(async || first_check_result(Check::mount(&target)).await == Readiness::Ready).await;
    server.kill().unwrap();
    server.wait().unwrap();
    let result = first_check_result(Check::mount(&target)).await;
    assert!(Command::new("umount").arg("--lazy").arg(&target).status().unwrap().success());
    assert!(result.reason().is_some_and(|reason| reason.contains("not connected")), "{result:?}");
}
