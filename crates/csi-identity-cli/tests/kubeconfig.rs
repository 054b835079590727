//! Tests how the CLI finds the cluster through kubeconfig files, variables and login plugins.

use std::fs;
use std::net::TcpListener;
use std::sync::mpsc::{self, Receiver};
use std::thread;

use serde_json::{Value, json};
use tempfile::TempDir;

use crate::cli_process::{CliOutput, CliProcess, free_port, run_cli, temp_dir};
use crate::files::{in_random_encoding, with_yaml_noise};
use crate::https;

/// A fake API server or proxy that responds to every request with 403 Forbidden.
struct ForbiddingServer {
    url: String,
    /// Receives the request line and the headers of each request.
    request_heads: Receiver<String>,
}

fn start_forbidding_server(scheme: &'static str) -> ForbiddingServer {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let (sender, request_heads) = mpsc::channel();
    let url = format!("{scheme}://{}", listener.local_addr().unwrap());
    thread::spawn(move || {
        let respond = |head| {
            let _ = sender.send(head);
            let status = r#"{"kind": "Status", "code": 403}"#;
            format!("HTTP/1.1 403 Forbidden\r\nconnection: close\r\n\r\n{status}")
        };
        for stream in listener.incoming().flatten() {
            match scheme {
                "https" => https::serve_request(stream, respond),
                _ => https::serve_plain_request(stream, respond),
            }
        }
    });
    ForbiddingServer { url, request_heads }
}

/// A temporary home directory with a kubeconfig in `.kube/config`.
struct HomeDirectory(TempDir);

impl HomeDirectory {
    /// Creates a home directory whose kubeconfig has this server URL and these user credentials.
    fn new(server: &str, user: Value) -> Self {
        let home = Self(temp_dir());
        let kubeconfig = json!({
            "clusters": [{"name": "c", "cluster": https::cluster_at(server)}],
            "users": [{"name": "u", "user": user}],
            "contexts": [{"name": "c", "context": {"cluster": "c", "user": "u"}}],
            "current-context": "c",
        });
        fs::create_dir(home.0.path().join(".kube")).unwrap();
        home.write(".kube/config", &kubeconfig.to_string());
        home
    }

    fn write(&self, name: &str, text: &str) {
        fs::write(self.0.path().join(name), text).unwrap();
    }

    /// Starts the binary in this home directory, with these additional environment variables.
    fn start(&self, args: &str, variables: &[(&str, &str)]) -> CliProcess {
        let home = self.0.path();
        CliProcess::start_with(args, |command| {
            command.env("HOME", home).envs(variables.iter().copied()).current_dir(home)
        })
    }

    fn run_status(&self, variables: &[(&str, &str)]) -> CliOutput {
        self.start("status", variables).wait()
    }
}

/// Returns the credentials of a kubeconfig user whose exec plugin runs this shell script.
fn login_plugin(script: &str) -> Value {
    json!({"exec": {"command": "/bin/sh", "args": ["-c", script]}})
}

#[test]
fn missing_files_listed_in_the_kubeconfig_environment_variable_are_skipped() {
    let ForbiddingServer { url: server, request_heads } = start_forbidding_server("https");
    let home = HomeDirectory::new(&server, json!({"token": "mine"}));
    home.run_status(&[("KUBECONFIG", "deleted")])
        .assert_exit(2, &["no file of KUBECONFIG=deleted exists"]);
    home.write("empty", "current-context: ''");
    home.run_status(&[("KUBECONFIG", "deleted::empty:.kube/config")]);
    assert!(request_heads.try_recv().unwrap().contains("Bearer mine"));
}

#[test]
fn an_api_server_without_tls_is_reachable_from_a_machine_without_ca_certificates() {
    let ForbiddingServer { url: server, request_heads } = start_forbidding_server("http");
    let home = HomeDirectory::new(&server, json!({}));
    let output = home.run_status(&[("SSL_CERT_FILE", "/dev/null")]);
    assert!(request_heads.try_recv().is_ok(), "{output:#?}");
}

#[test]
fn http_proxy_variables_apply_to_a_remote_api_server_but_not_to_a_loopback_address() {
    let ForbiddingServer { url: server, request_heads } = start_forbidding_server("http");
    let ForbiddingServer { url: proxy, request_heads: proxied } = start_forbidding_server("http");
    let variables = [("HTTP_PROXY", &*proxy), ("HTTPS_PROXY", &proxy), ("NO_PROXY", ",other")];
    HomeDirectory::new(&server, json!({})).run_status(&variables);
    assert!(request_heads.try_recv().is_ok() && proxied.try_recv().is_err());
    let output = HomeDirectory::new("http://cluster.invalid:80", json!({})).run_status(&variables);
    output.assert_exit(2, &[&format!("proxy {proxy}")]);
    assert!(proxied.try_recv().unwrap().starts_with("CONNECT cluster.invalid:80"));
}

#[test]
fn status_command_runs_the_kubeconfig_exec_plugin_once_for_all_requests() {
    let login = login_plugin(r#"echo >> logins; echo '{"status": {"token": "fresh"}}'"#);
    let ForbiddingServer { url: server, request_heads } = start_forbidding_server("https");
    let home = HomeDirectory::new(&server, login);
    home.run_status(&[]);
    assert!(request_heads.try_recv().unwrap().contains("Bearer fresh"));
    assert_eq!(fs::read_to_string(home.0.path().join("logins")).unwrap(), "\n");
}

#[test]
fn status_command_times_out_if_the_kubeconfig_exec_plugin_hangs() {
    let output = HomeDirectory::new(
        &start_forbidding_server("https").url,
        login_plugin("exec /bin/sleep 600"),
    )
    .start("status --timeout 100ms", &[])
    .wait();
    output.assert_exit(2, &["login plugin /bin/sh: no response within 100ms; raise --timeout"]);
}

#[test]
fn kubeconfig_errors_show_the_cause_without_rust_type_names_and_without_secrets() {
    let closed_url = format!("https://127.0.0.1:{}", free_port());
    let broken = HomeDirectory::new(&closed_url, json!({}));
    broken.write(".kube/config", "users:\n- {name: u, user: {token: [secret]}}");
    for (home, text) in [
        (
            HomeDirectory::new("127.0.0.1:1", json!({})),
            r#"invalid server "127.0.0.1:1": expected a URL"#,
        ),
        (HomeDirectory::new(&closed_url, json!({})), "Connection refused"),
        (
            HomeDirectory::new(&closed_url, login_plugin("echo secret; exit 3")),
            "failed with exit status: 3",
        ),
        (
            HomeDirectory::new(&closed_url, json!({"exec": {"interactiveMode": "Often"}})),
            r#"cannot use the context "c": unknown variant `Often`"#,
        ),
        (broken, ".kube/config: invalid YAML or value in line 2"),
    ] {
        let output = home.run_status(&[]);
        output.assert_exit(2, &[text]);
        for word in ["Error", "(Connect)", "{", "secret"] {
            assert!(!output.stderr.contains(word), "{output:#?}");
        }
    }
}

#[test]
fn a_password_in_the_api_server_url_is_not_printed() {
    let port = free_port();
    for (login, text) in [
        ("http://me:secret", "Connection refused"),
        ("http://me:secret@secret", "Connection refused"),
        ("http://me:secret/secret", "invalid server"),
        ("http://me:secret?secret", "invalid server"),
        ("http://me:secret#secret", "invalid server"),
        ("http://me:secret secret", "invalid server"),
        ("ftp://me:secret", "invalid server"),
        ("me:secret", "invalid server"),
    ] {
        let home = HomeDirectory::new(&format!("{login}@127.0.0.1:{port}"), json!({}));
        let output = home.start("-vv status", &[]).wait();
        output.assert_exit(2, &[text]);
        assert!(!output.stderr.contains("secret"), "{output:#?}");
    }
}

#[test]
fn reading_endless_data_from_a_file_or_a_kubeconfig_exec_plugin_fails_at_a_size_limit() {
    let closed_url = format!("https://127.0.0.1:{}", free_port());
    for (user, args) in [
        (json!({}), "status --kubeconfig /dev/zero"),
        (json!({"tokenFile": "/dev/zero"}), "status"),
        (json!({"client-certificate": "/dev/zero"}), "status"),
        (login_plugin("exec /bin/cat /dev/zero"), "status"),
        (json!({}), "verify --endpoint=/missing/csi.sock --volumes --secrets /dev/zero"),
    ] {
        let output = HomeDirectory::new(&closed_url, user).start(args, &[]).wait();
        output.assert_exit(2, &["too large: expected at most 16 MiB"]);
    }
    let output = run_cli("serve --endpoint=/missing/csi.sock --config /dev/zero");
    output
        .assert_exit(2, &["cannot read /dev/zero: the file is too large: expected at most 1 MiB"]);
}

#[test]
fn a_kubeconfig_in_utf16_with_a_relative_token_file_path_is_accepted() {
    let ForbiddingServer { url: server, request_heads } = start_forbidding_server("https");
    let home = HomeDirectory::new(&server, json!({"tokenFile": "token"}));
    home.write(".kube/token", "mine");
    let file = home.0.path().join(".kube/config");
    let text = format!("\u{feff}{}", fs::read_to_string(&file).unwrap());
    let utf16 = |bytes: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(bytes).collect::<Vec<_>>();
    for bytes in [utf16(u16::to_le_bytes), utf16(u16::to_be_bytes), text.clone().into_bytes()] {
        fs::write(&file, bytes).unwrap();
        home.run_status(&[]).assert_exit(2, &["RBAC forbids all lists"]);
    }
    assert!(request_heads.try_recv().unwrap().contains("Bearer mine"));
}

#[test]
fn noise_in_a_kubeconfig_or_in_the_output_of_its_login_plugin_does_not_change_the_login() {
    for seed in 0..8 {
        let random = &mut fastrand::Rng::with_seed(seed);
        let ForbiddingServer { url: server, request_heads } = start_forbidding_server("https");
        let home = HomeDirectory::new(&server, json!({}));
        let kubeconfig = format!(
            "current-context: c\ncommit: 1234e567\nclusters:\n- name: c\n  cluster:\n    {}\n\
             contexts:\n- name: c\n  context:\n    cluster: c\n    user: u\n\
             users:\n- name: u\n  user:\n    {}\n",
            https::cluster_at(&server),
            login_plugin("exec /bin/cat credential"),
        );
        for (name, text) in
            [(".kube/config", &*kubeconfig), ("credential", "status:\n  token: mine")]
        {
            let bytes = in_random_encoding(&with_yaml_noise(text, random), random);
            fs::write(home.0.path().join(name), bytes).unwrap();
        }
        home.run_status(&[]).assert_exit(2, &["RBAC forbids all lists"]);
        assert!(request_heads.try_recv().unwrap().contains("Bearer mine"), "seed {seed}");
    }
}

#[test]
fn a_kubeconfig_with_7000_clusters_is_read() {
    let mut text = "current-context: missing\n".to_owned();
    for (list, entry) in [
        ("clusters", "cluster: {server: a, certificate-authority: a, tls-server-name: a}"),
        ("contexts", "context: {cluster: a, user: a, namespace: a}"),
        ("users", "user: {client-certificate: a, client-key: a, token: a}"),
    ] {
        text += &format!("{list}:\n");
        text.extend((0..7000).map(|index| format!("- {{name: n{index}, extra: a, {entry}}}\n")));
    }
    let home = HomeDirectory(temp_dir());
    home.write("large", &text);
    home.run_status(&[("KUBECONFIG", "large")]).assert_exit(2, &[r#"context "missing""#]);
}

#[test]
fn incomplete_entries_of_other_contexts_are_ignored_and_the_last_value_of_a_key_counts() {
    let ForbiddingServer { url: server, request_heads } = start_forbidding_server("https");
    let home = HomeDirectory::new(&server, json!({"token": "shadowed"}));
    let first = "
current-context: old
contexts: [{name: old, context: {namespace: team}}]
users:
- {name: old, user: {auth-provider: {name: gcp, config: null}, exec: {interactiveMode: Often}}}
- {name: u, user: {token: outdated, token: mine}}
current-context: c
";
    home.write("first", first);
    let variables = [("KUBECONFIG", "first:.kube/config")];
    home.run_status(&variables).assert_exit(2, &["RBAC forbids all lists"]);
    assert!(request_heads.try_recv().unwrap().contains("Bearer mine"));
    let output = home.start("status --context old", &variables).wait();
    output.assert_exit(2, &[r#"no cluster in the context "old""#]);
}
