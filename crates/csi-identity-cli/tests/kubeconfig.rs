//! How the program finds the cluster: files, variables and login plugins.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::sync::mpsc::{self, Receiver};
use std::thread;

use serde_json::{Value, json};
use tempfile::TempDir;

use crate::cli_process::{Output, Program, free_port, run};

/// A server or proxy that refuses everything, and passes on the head of each request.
fn listen() -> (String, Receiver<String>) {
    let (listener, (sender, heads)) = (TcpListener::bind("127.0.0.1:0").unwrap(), mpsc::channel());
    let url = format!("http://{}", listener.local_addr().unwrap());
    thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let lines = BufReader::new(&stream).lines().map_while(Result::ok);
            let _ = sender.send(lines.take_while(|it| !it.is_empty()).collect());
            let status = r#"{"kind": "Status", "code": 403}"#;
            let _ = write!(stream, "HTTP/1.1 403 Forbidden\r\nconnection: close\r\n\r\n{status}");
        }
    });
    (url, heads)
}

struct Home(TempDir);

impl Home {
    fn new(server: &str, user: Value) -> Self {
        let home = Self(tempfile::tempdir().unwrap());
        let kubeconfig = json!({
            "clusters": [{"name": "c", "cluster": {"server": server}}],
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

    fn start(&self, args: &str, variables: &[(&str, &str)]) -> Program {
        let home = self.0.path();
        Program::start_with(args, |it| {
            it.env_clear().env("HOME", home).envs(variables.iter().copied()).current_dir(home)
        })
    }

    fn status(&self, variables: &[(&str, &str)]) -> Output {
        self.start("status", variables).wait()
    }
}

fn plugin(script: &str) -> Value {
    json!({"exec": {"command": "/bin/sh", "args": ["-c", script]}})
}

#[test]
fn missing_files_of_a_list_are_skipped() {
    let (server, heads) = listen();
    let home = Home::new(&server, json!({"token": "mine"}));
    home.status(&[("KUBECONFIG", "deleted")]).expect(2, &["no file of KUBECONFIG=deleted exists"]);
    home.write("empty", "current-context: ''");
    home.status(&[("KUBECONFIG", "deleted::empty:.kube/config")]);
    assert!(heads.try_recv().unwrap().contains("Bearer mine"));
}

#[test]
fn the_proxy_of_the_environment_is_not_for_loopback() {
    let ((server, heads), (proxy, proxied)) = (listen(), listen());
    let variables = [("HTTP_PROXY", &*proxy), ("HTTPS_PROXY", &proxy), ("NO_PROXY", ",other")];
    Home::new(&server, json!({})).status(&variables);
    assert!(heads.try_recv().is_ok() && proxied.try_recv().is_err());
    let output = Home::new("http://cluster.invalid:80", json!({})).status(&variables);
    output.expect(2, &[&format!("proxy {proxy}")]);
    assert!(proxied.try_recv().unwrap().starts_with("CONNECT cluster.invalid:80"));
}

#[test]
fn a_login_plugin_runs_once() {
    let login = plugin(r#"echo >> logins; echo '{"status": {"token": "fresh"}}'"#);
    let (server, heads) = listen();
    let home = Home::new(&server, login);
    home.status(&[]);
    assert!(heads.try_recv().unwrap().contains("Bearer fresh"));
    assert_eq!(fs::read_to_string(home.0.path().join("logins")).unwrap(), "\n");
}

#[test]
fn the_timeout_counts_for_a_login() {
    let output = Home::new(&listen().0, plugin("exec /bin/sleep 600"))
        .start("status --timeout 100ms", &[])
        .wait();
    output.expect(2, &["login plugin /bin/sh: no response within 100ms"]);
}

#[test]
fn errors_name_their_cause_and_no_types_or_secrets() {
    let closed = format!("http://127.0.0.1:{}", free_port());
    let broken = Home::new(&closed, json!({}));
    broken.write(".kube/config", "users:\n- {name: u, user: {token: [secret]}}");
    for (home, text) in [
        (Home::new("127.0.0.1:1", json!({})), r#"invalid server "127.0.0.1:1": expected a URL"#),
        (Home::new(&closed, json!({})), "Connection refused"),
        (Home::new(&closed, plugin("echo secret; exit 3")), "failed with exit status: 3"),
        (broken, ".kube/config: invalid YAML or value in line 2"),
    ] {
        let output = home.status(&[]);
        output.expect(2, &[text]);
        for word in ["Error", "(Connect)", "{", "secret"] {
            assert!(!output.stderr.contains(word), "{output:#?}");
        }
    }
}

#[test]
fn a_password_in_the_server_url_is_not_printed() {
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
        let home = Home::new(&format!("{login}@127.0.0.1:{port}"), json!({}));
        let output = home.start("-vv status", &[]).wait();
        output.expect(2, &[text]);
        assert!(!output.stderr.contains("secret"), "{output:#?}");
    }
}

#[test]
fn files_and_the_output_of_a_login_have_a_size_limit() {
    let closed = format!("http://127.0.0.1:{}", free_port());
    for (user, args) in [
        (json!({}), "status --kubeconfig /dev/zero"),
        (json!({"tokenFile": "/dev/zero"}), "status"),
        (json!({"client-certificate": "/dev/zero"}), "status"),
        (plugin("exec /bin/cat /dev/zero"), "status"),
        (json!({}), "verify --endpoint=/missing/csi.sock --volumes --secrets /dev/zero"),
    ] {
        let output = Home::new(&closed, user).start(args, &[]).wait();
        output.expect(2, &["too large: expected at most 16 MiB"]);
    }
    let output = run("serve --endpoint=/missing/csi.sock --config /dev/zero");
    output.expect(2, &["cannot read /dev/zero: the file is too large: expected at most 1 MiB"]);
}

#[test]
fn a_kubeconfig_may_be_utf16_and_have_relative_paths() {
    let (server, heads) = listen();
    let home = Home::new(&server, json!({"tokenFile": "token"}));
    home.write(".kube/token", "mine");
    let file = home.0.path().join(".kube/config");
    let text = format!("\u{feff}{}", fs::read_to_string(&file).unwrap());
    let utf16 = |bytes: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(bytes).collect::<Vec<_>>();
    for bytes in [utf16(u16::to_le_bytes), utf16(u16::to_be_bytes), text.clone().into_bytes()] {
        fs::write(&file, bytes).unwrap();
        home.status(&[]).expect(2, &["RBAC forbids all lists"]);
    }
    assert!(heads.try_recv().unwrap().contains("Bearer mine"));
}
