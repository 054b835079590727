//! Finds the API server and its credentials in the same way as kubectl.
//!
//! kube's own search is not used, because it fails at a missing file and at an empty entry in
//! `NO_PROXY`, and reads files of any size.
//!
//! A kubeconfig, each token, key or certificate file that it references, and the output of a login
//! plugin are each limited to 16 MiB. A user and password in the server's URL are ignored with a
//! warning, and the password is never printed.

mod file_format;

use std::env;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use csi_identity::read_text;
use http::Uri;
use kube::Config;
use kube::config::Cluster;

use self::file_format::{Kubeconfig, to_kube_type};
use super::credentials::{MAX_CONFIG_FILE_MIB, read_data_or_file};
use super::error::ConnectError;
use super::tls::parse_certificates;

/// Finds the API server and the credentials for it, as kubectl does.
///
/// This function reads `file`, or else the existing files in `$KUBECONFIG`, or else
/// `~/.kube/config`. If none of these selects a cluster, the pod's service account is used. Pass
/// the result to [`read_with_login`](crate::read_with_login) or [`connect`](crate::connect), which
/// also obey the proxy variables of the environment.
///
/// # Errors
///
/// Fails if a kubeconfig cannot be read or lacks the context, or if no cluster is configured.
pub fn find_cluster(file: Option<&Path>, context: Option<&str>) -> Result<Config, ConnectError> {
    let kubeconfig_variable = env::var_os("KUBECONFIG").filter(|value| !value.is_empty());
    let files: Vec<PathBuf> = match (file, &kubeconfig_variable) {
        (Some(file), _) => vec![file.to_owned()],
        (None, Some(list)) => env::split_paths(list).collect(),
        (None, None) => env::home_dir().iter().map(|home| home.join(".kube/config")).collect(),
    };
    let merged = read_and_merge_kubeconfigs(&files, file.is_none())?;
    let current_context = merged.as_ref().and_then(|kubeconfig| kubeconfig.current_context.clone());
    let context = context.filter(|name| !name.is_empty()).or(current_context.as_deref());
    // If the user has selected a cluster, the pod's own cluster must not be used instead.
    if file.is_none()
        && kubeconfig_variable.is_none()
        && context.is_none()
        && let Ok(config) = Config::incluster()
    {
        return Ok(config);
    }
    Err(ConnectError(match (merged, context, kubeconfig_variable) {
        (Some(merged), Some(context), _) => return config_for_context(merged, context),
        (Some(_), None, _) => "the kubeconfig has no current context".to_owned(),
        (None, _, Some(list)) => format!("no file of KUBECONFIG={} exists", list.display()),
        (None, Some(context), None) => format!("no kubeconfig found for context {context:?}"),
        (None, None, None) => "no kubeconfig or service account found".to_owned(),
    }))
}

/// Reads and merges several kubeconfigs. A missing file is skipped if `may_be_missing` is true, and
/// is an error otherwise. Returns `None` if no file was read.
///
/// If several files define a cluster, user or context with the same name, or set the current
/// context, the first file takes precedence.
fn read_and_merge_kubeconfigs(
    files: &[PathBuf],
    may_be_missing: bool,
) -> Result<Option<Kubeconfig>, ConnectError> {
    let mut merged: Option<Kubeconfig> = None;
    for file in files {
        let failed =
            |cause| ConnectError(format!("cannot read kubeconfig {}: {cause}", file.display()));
        let text = match read_text(file, MAX_CONFIG_FILE_MIB) {
            Ok(text) => text,
            Err(error) if may_be_missing && error.kind() == ErrorKind::NotFound => continue,
            Err(error) => return Err(failed(error.to_string())),
        };
        let merged = merged.get_or_insert_default();
        for mut document in Kubeconfig::parse(&text).map_err(failed)? {
            normalize_kubeconfig(&mut document, file.parent().unwrap_or(file));
            merged.append(document);
        }
    }
    Ok(merged)
}

/// Resolves the relative file paths in a kubeconfig against `directory`, which contains the
/// kubeconfig. Also replaces empty strings with `None`. client-go does the same.
fn normalize_kubeconfig(kubeconfig: &mut Kubeconfig, directory: &Path) {
    let resolve = |path: &mut Option<String>| {
        let non_empty_path = path.take().filter(|path| !path.is_empty());
        *path = non_empty_path.map(|path| directory.join(path).to_string_lossy().into_owned());
    };
    kubeconfig.current_context.take_if(|name| name.is_empty());
    for cluster in kubeconfig.clusters.0.iter_mut().filter_map(|entry| entry.cluster.as_mut()) {
        resolve(&mut cluster.certificate_authority);
    }
    for user in kubeconfig.users.0.iter_mut().filter_map(|entry| entry.user.as_mut()) {
        resolve(&mut user.client_certificate);
        resolve(&mut user.client_key);
        resolve(&mut user.token_file);
        if let Some(exec) = &mut user.exec {
            // A command without a slash is searched in PATH.
            if exec.command.as_ref().is_some_and(|command| command.contains('/')) {
                resolve(&mut exec.command);
            }
            exec.interactive_mode.take_if(|mode| mode.is_empty());
        }
        user.username.take_if(|name| name.is_empty());
        user.impersonate.take_if(|name| name.is_empty());
    }
}

/// Removes the user and password from a server's URL, so that no error or log line can show them.
pub(super) fn remove_url_credentials(url: &Uri) -> Result<Uri, ConnectError> {
    let invalid = || ConnectError::invalid_address(&url.to_string());
    let Some(authority) = url.authority().map(|authority| authority.as_str()) else {
        return Ok(url.clone());
    };
    // A password that contains /, ? or # ends the authority early, so the @ is in the path.
    if authority.contains(':')
        && url.path_and_query().is_some_and(|path| path.as_str().contains('@'))
    {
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
    let has_hash_in_password = server.split_once('#').is_some_and(|(_, rest)| rest.contains('@'));
    if has_hash_in_password {
        return Err(ConnectError::invalid_address(server));
    }
    let url = server.parse().map_err(|_| ConnectError::invalid_address(server))?;
    remove_url_credentials(&url)
}

/// Builds the client configuration for the kubeconfig's context with this name.
fn config_for_context(kubeconfig: Kubeconfig, name: &str) -> Result<Config, ConnectError> {
    let missing = |kind, name: &str| ConnectError(format!("the kubeconfig has no {kind} {name:?}"));
    let non_empty = |text: &Option<String>| text.clone().filter(|text| !text.is_empty());
    let invalid = |error| ConnectError(format!("cannot use the context {name:?}: {error}"));
    let context = kubeconfig.contexts.into_entry(name).and_then(|entry| entry.context);
    let context = context.ok_or_else(|| missing("context", name))?;
    let cluster_name = context.cluster.ok_or_else(|| missing("cluster in the context", name))?;
    let cluster = kubeconfig.clusters.into_entry(&cluster_name).and_then(|entry| entry.cluster);
    let cluster = cluster.ok_or_else(|| missing("cluster", &cluster_name))?;
    let cluster: Cluster = to_kube_type(cluster).map_err(invalid)?;
    let user = context.user.and_then(|name| kubeconfig.users.into_entry(&name)?.user);

    let server = cluster.server.as_deref().unwrap_or_default();
    let mut config = Config::new(parse_server_url(server)?);
    if let Some(namespace) = non_empty(&context.namespace) {
        config.default_namespace = namespace;
    }
    let data = &cluster.certificate_authority_data;
    let path = &cluster.certificate_authority;
    if let Some(pem) = read_data_or_file(data.as_deref(), path.as_deref(), "certificate-authority")?
    {
        let roots = parse_certificates(&pem, "certificate-authority")?;
        config.root_cert = Some(roots.iter().map(|root| root.to_vec()).collect());
    }
    config.accept_invalid_certs = cluster.insecure_skip_tls_verify.unwrap_or_default();
    config.disable_compression = cluster.disable_compression.unwrap_or_default();
    config.tls_server_name = non_empty(&cluster.tls_server_name);
    config.proxy_url = match non_empty(&cluster.proxy_url) {
        Some(url) => Some(
            url.parse()
                .map_err(|_| ConnectError("invalid proxy-url: expected a URL".to_owned()))?,
        ),
        None => None,
    };
    if let Some(user) = user {
        config.auth_info = to_kube_type(user).map_err(invalid)?;
    }
    if let Some(exec) = &mut config.auth_info.exec
        && exec.provide_cluster_info
    {
        exec.cluster =
            Some((&cluster).try_into().map_err(|error| ConnectError::from_error(&error))?);
    }
    Ok(config)
}
