//! Finds the cluster as kubectl does.
//!
//! kube parses the files. Its own search fails at a missing file, and at an empty entry in `NO_PROXY`.

use std::env;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use kube::Config;
use kube::config::{Kubeconfig, KubeconfigError};

use super::error::ConnectError;
use super::login::data_or_file;
use super::tls::certificates;

/// Finds the API server and the credentials for it, as kubectl does.
///
/// It reads `file`, or the files in `$KUBECONFIG` that exist, or `~/.kube/config`. If nothing names a
/// cluster, it takes the service account of the pod. Pass the result to [`log_in`](crate::log_in) or
/// [`connect`](crate::connect), which also obey the proxy of the environment.
pub fn find_cluster(file: Option<&Path>, context: Option<&str>) -> Result<Config, ConnectError> {
    let variable = env::var_os("KUBECONFIG").filter(|it| !it.is_empty());
    let files: Vec<PathBuf> = match (file, &variable) {
        (Some(file), _) => vec![file.to_owned()],
        (None, Some(list)) => env::split_paths(list).collect(),
        (None, None) => env::home_dir().iter().map(|it| it.join(".kube/config")).collect(),
    };
    let merged = merge(&files, file.is_none())?;
    let current = merged.as_ref().and_then(|it| it.current_context.clone());
    let context = context.filter(|it| !it.is_empty()).or(current.as_deref());
    // If the user has named a cluster, the pod's own must not take its place.
    if file.is_none()
        && variable.is_none()
        && context.is_none()
        && let Ok(config) = Config::incluster()
    {
        return Ok(config);
    }
    Err(ConnectError(match (merged, context, variable) {
        (Some(merged), Some(context), _) => return select(merged, context),
        (Some(_), None, _) => "the kubeconfig has no current context".to_owned(),
        (None, _, Some(list)) => format!("no file of KUBECONFIG={} exists", list.display()),
        (None, Some(context), None) => format!("no kubeconfig found for context {context:?}"),
        (None, None, None) => "no kubeconfig or service account found".to_owned(),
    }))
}

/// The first file that has a name or a current context wins. None if no file exists.
fn merge(files: &[PathBuf], may_be_missing: bool) -> Result<Option<Kubeconfig>, ConnectError> {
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
        let mut next = match Kubeconfig::read_from(file) {
            Err(KubeconfigError::ReadConfig(error, _))
                if may_be_missing && error.kind() == ErrorKind::NotFound =>
            {
                continue;
            }
            result => result.map_err(failed)?,
        };
        drop_empty_values(&mut next, file);
        merged = Some(merged.unwrap_or_default().merge(next).map_err(failed)?);
    }
    Ok(merged)
}

/// For client-go they are not set. kubectl and templates write them.
fn drop_empty_values(file: &mut Kubeconfig, path: &Path) {
    // kube has put the folder of the kubeconfig before each path.
    let empty = path.parent().unwrap_or(path).join("");
    let drop_path = |path: &mut Option<String>| _ = path.take_if(|it| empty.as_os_str() == &**it);
    file.current_context.take_if(|it| it.is_empty());
    for cluster in file.clusters.iter_mut().filter_map(|it| it.cluster.as_mut()) {
        drop_path(&mut cluster.certificate_authority);
    }
    for user in file.auth_infos.iter_mut().filter_map(|it| it.auth_info.as_mut()) {
        drop_path(&mut user.client_certificate);
        drop_path(&mut user.client_key);
        drop_path(&mut user.token_file);
        user.username.take_if(|it| it.is_empty());
        user.impersonate.take_if(|it| it.is_empty());
    }
}

fn select(file: Kubeconfig, name: &str) -> Result<Config, ConnectError> {
    let missing = |kind, name: &str| ConnectError(format!("the kubeconfig has no {kind} {name:?}"));
    let given = |text: &Option<String>| text.clone().filter(|it| !it.is_empty());
    let context = file.contexts.into_iter().find(|it| it.name == name);
    let context = context.and_then(|it| it.context).ok_or_else(|| missing("context", name))?;
    let cluster = file.clusters.into_iter().find(|it| it.name == context.cluster);
    let cluster = cluster.and_then(|it| it.cluster);
    let cluster = cluster.ok_or_else(|| missing("cluster", &context.cluster))?;
    let user = file.auth_infos.into_iter().find(|it| Some(&it.name) == context.user.as_ref());

    let server = cluster.server.as_deref().unwrap_or_default();
    let mut config = Config::new(server.parse().map_err(|_| ConnectError::address(server))?);
    if let Some(namespace) = given(&context.namespace) {
        config.default_namespace = namespace;
    }
    let (data, path) = (&cluster.certificate_authority_data, &cluster.certificate_authority);
    if let Some(pem) = data_or_file(data.as_deref(), path.as_deref(), "certificate-authority")? {
        let roots = certificates(&pem, "certificate-authority")?;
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
        exec.cluster = Some((&cluster).try_into().map_err(|it| ConnectError::of(&it))?);
    }
    Ok(config)
}
