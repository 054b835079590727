//! Finds the API server and its credentials in the same way as kubectl.
//!
//! kube only parses the files. kube's own search is not used, because it fails at a missing file
//! and at an empty entry in `NO_PROXY`, and reads files of any size.
//!
//! A kubeconfig, each token, key or certificate file that it references, and the output of a login
//! plugin may each have at most 16 MiB. A user and password in the server's URL are ignored with a
//! warning, and the password is never printed.

use std::env;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use csi_identity::read_limited;
use http::Uri;
use kube::Config;
use kube::config::{Kubeconfig, KubeconfigError};

use super::credentials::{MAX_CONFIG_FILE_MIB, read_data_or_file};
use super::error::ConnectError;
use super::tls::parse_certificates;

/// Finds the API server and the credentials for it, as kubectl does.
///
/// This function reads `file`, or else the existing files in `$KUBECONFIG`, or else
/// `~/.kube/config`. If none of these selects a cluster, the pod's service account is used. Pass
/// the result to [`log_in`](crate::log_in) or [`connect`](crate::connect), which also obey the
/// proxy variables of the environment.
///
/// # Errors
///
/// Fails if a kubeconfig cannot be read or lacks the context, or if no cluster is configured.
pub fn find_cluster(file: Option<&Path>, context: Option<&str>) -> Result<Config, ConnectError> {
    let variable = env::var_os("KUBECONFIG").filter(|it| !it.is_empty());
    let files: Vec<PathBuf> = match (file, &variable) {
        (Some(file), _) => vec![file.to_owned()],
        (None, Some(list)) => env::split_paths(list).collect(),
        (None, None) => env::home_dir().iter().map(|it| it.join(".kube/config")).collect(),
    };
    let merged = read_and_merge_kubeconfigs(&files, file.is_none())?;
    let current = merged.as_ref().and_then(|it| it.current_context.clone());
    let context = context.filter(|it| !it.is_empty()).or(current.as_deref());
    // If the user has selected a cluster, the pod's own cluster must not be used instead.
    if file.is_none()
        && variable.is_none()
        && context.is_none()
        && let Ok(config) = Config::incluster()
    {
        return Ok(config);
    }
    Err(ConnectError(match (merged, context, variable) {
        (Some(merged), Some(context), _) => return config_for_context(merged, context),
        (Some(_), None, _) => "the kubeconfig has no current context".to_owned(),
        (None, _, Some(list)) => format!("no file of KUBECONFIG={} exists", list.display()),
        (None, Some(context), None) => format!("no kubeconfig found for context {context:?}"),
        (None, None, None) => "no kubeconfig or service account found".to_owned(),
    }))
}

/// Reads and merges several kubeconfigs. Returns `None` if none of the files exists.
///
/// If several files define the same name or a current context, the first file takes precedence.
fn read_and_merge_kubeconfigs(
    files: &[PathBuf],
    may_be_missing: bool,
) -> Result<Option<Kubeconfig>, ConnectError> {
    let mut merged: Option<Kubeconfig> = None;
    for file in files {
        let failed = |error: KubeconfigError| {
            let cause = match error {
                KubeconfigError::ReadConfig(error, _) => error.to_string(),
                // The parser's message quotes the file, with its secrets.
                KubeconfigError::Parse(error) => match error.location() {
                    Some(place) => format!("invalid YAML or value in line {}", place.line()),
                    None => "invalid YAML or value".to_owned(),
                },
                error => error.to_string(),
            };
            ConnectError(format!("cannot read kubeconfig {}: {cause}", file.display()))
        };
        let text = match read_unicode_file(file) {
            Err(error) if may_be_missing && error.kind() == ErrorKind::NotFound => continue,
            result => {
                result.map_err(|error| failed(KubeconfigError::ReadConfig(error, file.clone())))?
            }
        };
        let mut next = Kubeconfig::from_yaml(&text).map_err(failed)?;
        normalize_kubeconfig(&mut next, file.parent().unwrap_or(file));
        merged = Some(merged.unwrap_or_default().merge(next).map_err(failed)?);
    }
    Ok(merged)
}

/// Reads a text file in UTF-8, or in UTF-16 with a byte-order mark, which PowerShell writes.
fn read_unicode_file(file: &Path) -> io::Result<String> {
    let utf16 = |bytes: &[u8], unit: fn([u8; 2]) -> u16| {
        char::decode_utf16(bytes.as_chunks().0.iter().copied().map(unit))
            .collect::<Result<_, _>>()
            .ok()
    };
    let text = match read_limited(file, MAX_CONFIG_FILE_MIB)?.as_slice() {
        [0xff, 0xfe, rest @ ..] => utf16(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => utf16(rest, u16::from_be_bytes),
        [0xef, 0xbb, 0xbf, rest @ ..] | rest => str::from_utf8(rest).ok().map(str::to_owned),
    };
    text.ok_or_else(|| io::Error::new(ErrorKind::InvalidData, "expected UTF-8 or UTF-16"))
}

/// Resolves the paths in a kubeconfig against the kubeconfig's `directory`, and unsets empty
/// values, as client-go does.
fn normalize_kubeconfig(file: &mut Kubeconfig, directory: &Path) {
    let resolve = |path: &mut Option<String>| {
        let given = path.take().filter(|it| !it.is_empty());
        *path = given.map(|it| directory.join(it).to_string_lossy().into_owned());
    };
    file.current_context.take_if(|it| it.is_empty());
    for cluster in file.clusters.iter_mut().filter_map(|it| it.cluster.as_mut()) {
        resolve(&mut cluster.certificate_authority);
    }
    for user in file.auth_infos.iter_mut().filter_map(|it| it.auth_info.as_mut()) {
        resolve(&mut user.client_certificate);
        resolve(&mut user.client_key);
        resolve(&mut user.token_file);
        // A command without a slash is searched in PATH.
        if let Some(exec) = &mut user.exec
            && exec.command.as_ref().is_some_and(|command| command.contains('/'))
        {
            resolve(&mut exec.command);
        }
        user.username.take_if(|it| it.is_empty());
        user.impersonate.take_if(|it| it.is_empty());
    }
}

/// Removes the user and password from a server's URL, so that no error or log line can show them.
pub(super) fn remove_url_credentials(url: &Uri) -> Result<Uri, ConnectError> {
    let invalid = || ConnectError::invalid_address(&url.to_string());
    let Some(authority) = url.authority().map(|it| it.as_str()) else { return Ok(url.clone()) };
    // A password that contains /, ? or # ends the authority early, so the @ is in the path.
    if authority.contains(':') && url.path_and_query().is_some_and(|it| it.as_str().contains('@')) {
        return Err(invalid());
    }
    let Some((_, host)) = authority.rsplit_once('@') else { return Ok(url.clone()) };
    tracing::warn!(
        "the user and password in the server's URL are ignored; put them into the kubeconfig's user"
    );
    let mut parts = url.clone().into_parts();
    parts.authority = Some(host.parse().map_err(|_| invalid())?);
    Uri::from_parts(parts).map_err(|_| invalid())
}

/// Parses a server's URL, and removes its user and password.
fn parse_server_url(server: &str) -> Result<Uri, ConnectError> {
    // The parser drops everything after #. If a password contains #, the parser would keep the
    // start of the password as the port.
    let is_cut = server.split_once('#').is_some_and(|(_, rest)| rest.contains('@'));
    let url = server.parse().ok().filter(|_| !is_cut);
    remove_url_credentials(&url.ok_or_else(|| ConnectError::invalid_address(server))?)
}

/// Builds the client configuration for the kubeconfig's context with this name.
fn config_for_context(file: Kubeconfig, name: &str) -> Result<Config, ConnectError> {
    let missing = |kind, name: &str| ConnectError(format!("the kubeconfig has no {kind} {name:?}"));
    let given = |text: &Option<String>| text.clone().filter(|it| !it.is_empty());
    let context = file.contexts.into_iter().find(|it| it.name == name);
    let context = context.and_then(|it| it.context).ok_or_else(|| missing("context", name))?;
    let cluster = file.clusters.into_iter().find(|it| it.name == context.cluster);
    let cluster = cluster.and_then(|it| it.cluster);
    let cluster = cluster.ok_or_else(|| missing("cluster", &context.cluster))?;
    let user = file.auth_infos.into_iter().find(|it| Some(&it.name) == context.user.as_ref());

    let server = cluster.server.as_deref().unwrap_or_default();
    let mut config = Config::new(parse_server_url(server)?);
    if let Some(namespace) = given(&context.namespace) {
        config.default_namespace = namespace;
    }
    let (data, path) = (&cluster.certificate_authority_data, &cluster.certificate_authority);
    if let Some(pem) = read_data_or_file(data.as_deref(), path.as_deref(), "certificate-authority")?
    {
        let roots = parse_certificates(&pem, "certificate-authority")?;
        config.root_cert = Some(roots.iter().map(|it| it.to_vec()).collect());
    }
    config.accept_invalid_certs = cluster.insecure_skip_tls_verify.unwrap_or_default();
    config.disable_compression = cluster.disable_compression.unwrap_or_default();
    config.tls_server_name = given(&cluster.tls_server_name);
    let proxy = given(&cluster.proxy_url).map(|it| it.parse()).transpose();
    config.proxy_url =
        proxy.map_err(|_| ConnectError("invalid proxy-url: expected a URL".to_owned()))?;
    config.auth_info = user.and_then(|it| it.auth_info).unwrap_or_default();
    if let Some(exec) = config.auth_info.exec.as_mut().filter(|it| it.provide_cluster_info) {
        exec.cluster = Some((&cluster).try_into().map_err(|it| ConnectError::from_error(&it))?);
    }
    Ok(config)
}
