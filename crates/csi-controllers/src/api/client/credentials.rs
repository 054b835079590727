//! Keeps the token and the client certificate for the API server up to date.
//!
//! The credentials come from the kubeconfig and its files, or from a login plugin (the kubeconfig's
//! `exec` command). The result of the latest attempt to load them is cached, even if the attempt
//! failed. A request loads the credentials again if they have expired, if the server has rejected
//! them, or if the attempt failed. Only one attempt runs at a time, and attempts are at least
//! [`MIN_LIFETIME`] apart.

mod exec_plugin;
mod terminal;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use csi_identity::read_limited;
use http::{HeaderName, HeaderValue};
use kube::config::{AuthInfo, ExecConfig};
use rustls::crypto::CryptoProvider;
use rustls::sign::CertifiedKey;
use secrecy::ExposeSecret;
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::error::ConnectError;
use super::tls::parse_client_certificate;

/// The size limit in MiB of a kubeconfig, of each file that a kubeconfig references, and of a login
/// plugin's output.
pub(super) const MAX_CONFIG_FILE_MIB: u32 = 16;
/// How long API server credentials from files are used before the files are read again.
const FILE_LIFETIME: Duration = Duration::from_secs(60);
/// The shortest time between two attempts to load the API server credentials. Until this time has
/// passed, requests reuse the last result, even if that result is an error or was rejected. Many
/// simultaneous requests therefore cause only one login.
const MIN_LIFETIME: Duration = Duration::from_secs(2);
/// How long before its expiry a token is renewed, so that the token does not expire on the way to
/// the server.
const EXPIRY_MARGIN: Duration = Duration::from_secs(10);
/// The default time after which a kubeconfig's login plugin (`exec`) is killed.
const LOGIN_PLUGIN_TIMEOUT: Duration = Duration::from_secs(45);

/// Loads the credentials of a kubeconfig's user, caches them, and renews them when needed.
pub(super) struct CredentialsProvider {
    user: AuthInfo,
    crypto_provider: Arc<CryptoProvider>,
    /// The result of the latest attempt to load the API server credentials, or `None` before the
    /// first attempt. The mutex stays locked during an attempt.
    latest_attempt: Arc<Mutex<Option<LoginAttempt>>>,
    /// Whether a request renews outdated credentials. If not, only [`Self::log_in`] renews them.
    renews_in_requests: AtomicBool,
}

/// The token and the client certificate that authenticate a request.
#[derive(Default)]
pub(super) struct Credentials {
    /// The value of the `Authorization` header.
    pub(super) token: Option<HeaderValue>,
    pub(super) certificate: Option<Arc<CertifiedKey>>,
    /// How long the credentials are valid. `None` means until the server rejects them.
    lifetime: Option<Duration>,
    is_rejected: AtomicBool,
}

/// The result of one attempt to load the credentials.
struct LoginAttempt {
    finished_at: Instant,
    result: Result<Arc<Credentials>, ConnectError>,
}

impl CredentialsProvider {
    /// Creates the provider, and reads the credential files immediately. A login plugin runs later,
    /// when the credentials are first needed.
    pub(super) fn new(
        mut user: AuthInfo,
        crypto_provider: Arc<CryptoProvider>,
    ) -> Result<Self, ConnectError> {
        let configured = Credentials::from_kubeconfig_user(&user, &crypto_provider)?;
        // As in client-go, all other credentials take precedence over a login plugin.
        let has_other_credentials = configured.token.is_some()
            || configured.certificate.is_some()
            || user.username.as_ref().is_some_and(|name| !name.is_empty())
            || user.auth_provider.is_some();
        if has_other_credentials {
            user.exec = None;
        }
        let first_attempt =
            user.exec.is_none().then(|| LoginAttempt::new(Ok(Arc::new(configured))));
        Ok(Self {
            user,
            crypto_provider,
            latest_attempt: Arc::new(Mutex::new(first_attempt)),
            renews_in_requests: AtomicBool::new(true),
        })
    }

    pub(super) fn has_login_plugin(&self) -> bool {
        self.user.exec.is_some()
    }

    /// Stops requests from running the login plugin, if the plugin could prompt on a terminal.
    pub(super) fn forbid_prompts_in_requests(&self) {
        self.renews_in_requests.store(!terminal::has_terminal(), Ordering::Relaxed);
    }

    /// Returns whether the server has rejected expired credentials that requests may not renew.
    pub(super) async fn needs_new_login(&self) -> bool {
        if self.renews_in_requests.load(Ordering::Relaxed) {
            return false;
        }
        let attempt = self.latest_attempt.lock().await;
        let Some(LoginAttempt { finished_at, result: Ok(credentials) }) = &*attempt else {
            return false;
        };
        credentials.is_rejected.load(Ordering::Relaxed)
            && credentials.lifetime.is_some_and(|lifetime| finished_at.elapsed() >= lifetime)
    }

    /// Runs the login plugin, if the user has one. The plugin is killed after `timeout`, or when
    /// the future is dropped.
    pub(super) async fn log_in(&self, timeout: Duration) -> Result<(), ConnectError> {
        let Some(exec) = &self.user.exec else { return Ok(()) };
        let attempt = LoginAttempt::run_plugin(exec, timeout, &self.crypto_provider).await;
        self.latest_attempt.lock().await.insert(attempt).result.clone().map(drop)
    }

    /// Returns the current API server credentials, and first renews them if needed.
    ///
    /// A renewal can run the kubeconfig's login plugin (`exec`), which is killed after
    /// [`LOGIN_PLUGIN_TIMEOUT`].
    pub(super) async fn credentials(&self) -> Result<Arc<Credentials>, ConnectError> {
        let mut latest_attempt = Arc::clone(&self.latest_attempt).lock_owned().await;
        if let Some(attempt) = latest_attempt.as_ref()
            && (attempt.is_reusable() || !self.renews_in_requests.load(Ordering::Relaxed))
        {
            return attempt.result.clone();
        }
        let Some(exec) = self.user.exec.clone() else {
            let mut result =
                Credentials::from_kubeconfig_user(&self.user, &self.crypto_provider).map(Arc::new);
            // The previous result stays valid, because the files may have been removed after the
            // start, or may be only half replaced.
            if result.is_err()
                && let Some(previous) = latest_attempt.take()
            {
                result = previous.result;
            }
            return latest_attempt.insert(LoginAttempt::new(result)).result.clone();
        };
        let crypto_provider = Arc::clone(&self.crypto_provider);
        // The plugin runs in its own task, so that a cancelled request does not abort the login
        // that other requests wait for.
        let login = tokio::spawn(async move {
            let attempt =
                LoginAttempt::run_plugin(&exec, LOGIN_PLUGIN_TIMEOUT, &crypto_provider).await;
            latest_attempt.insert(attempt).result.clone()
        });
        login.await.unwrap_or_else(|_| Err(ConnectError("the login was interrupted".to_owned())))
    }
}

impl Credentials {
    /// Records that the server has returned HTTP 401 for these credentials, so that they are
    /// renewed.
    pub(super) fn mark_rejected(&self) {
        self.is_rejected.store(true, Ordering::Relaxed);
    }

    /// Reads the token and the client certificate from a kubeconfig's user and from the files that
    /// the user references.
    fn from_kubeconfig_user(
        user: &AuthInfo,
        crypto_provider: &CryptoProvider,
    ) -> Result<Self, ConnectError> {
        let token = read_token(user)?;
        let chain = read_data_or_file(
            user.client_certificate_data.as_deref(),
            user.client_certificate.as_deref(),
            "client-certificate",
        )?;
        let key_data = user.client_key_data.as_ref().map(ExposeSecret::expose_secret);
        // As in client-go, a key without a certificate is ignored.
        let key = match chain {
            Some(_) => read_data_or_file(key_data, user.client_key.as_deref(), "client-key")?,
            None => None,
        };
        let certificate =
            parse_certificate_and_key(chain.as_deref(), key.as_deref(), crypto_provider)?;
        Ok(Self { token, certificate, lifetime: Some(FILE_LIFETIME), ..Self::default() })
    }

    /// Parses the credentials that a login plugin has printed.
    fn from_plugin_output(
        output: &exec_plugin::ExecCredentialStatus,
        crypto_provider: &CryptoProvider,
    ) -> Result<Self, ConnectError> {
        fn non_empty_bytes(text: &Option<String>) -> Option<&[u8]> {
            text.as_ref().map(String::as_bytes).filter(|bytes| !bytes.is_empty())
        }
        let token = bearer_header(non_empty_bytes(&output.token).unwrap_or_default())?;
        let chain = non_empty_bytes(&output.client_certificate_data);
        let key = non_empty_bytes(&output.client_key_data);
        let certificate = parse_certificate_and_key(chain, key, crypto_provider)?;
        if token.is_none() && certificate.is_none() {
            return Err(ConnectError("its output has no token and no certificate".to_owned()));
        }
        let lifetime = output.lifetime().map(|lifetime| lifetime.saturating_sub(EXPIRY_MARGIN));
        Ok(Self { token, certificate, lifetime, ..Self::default() })
    }
}

impl LoginAttempt {
    fn new(result: Result<Arc<Credentials>, ConnectError>) -> Self {
        Self { finished_at: Instant::now(), result }
    }

    async fn run_plugin(
        exec: &ExecConfig,
        timeout: Duration,
        crypto_provider: &CryptoProvider,
    ) -> Self {
        let output = exec_plugin::run_login_plugin(exec, timeout).await;
        let result =
            output.and_then(|output| Credentials::from_plugin_output(&output, crypto_provider));
        let command = exec.command.as_deref().unwrap_or_default();
        let result =
            result.map_err(|error| ConnectError(format!("login plugin {command}: {error}")));
        Self::new(result.map(Arc::new))
    }

    /// Whether requests can still use the result of this attempt to load the credentials. If not,
    /// the credentials have to be loaded again.
    fn is_reusable(&self) -> bool {
        let age = self.finished_at.elapsed();
        if age < MIN_LIFETIME {
            return true;
        }
        let Ok(credentials) = &self.result else { return false };
        let is_rejected = credentials.is_rejected.load(Ordering::Relaxed);
        !is_rejected && credentials.lifetime.is_none_or(|lifetime| age < lifetime)
    }
}

/// Removes a user's tokens, password and login plugins, for a server without TLS. The impersonation
/// stays, as in client-go.
pub(super) fn remove_credentials(user: &mut AuthInfo) {
    user.username = None;
    let removed = [
        user.password.take().is_some(),
        user.token.take().is_some(),
        user.token_file.take().is_some(),
        user.exec.take().is_some(),
        user.auth_provider.take().is_some(),
    ];
    if removed.contains(&true) {
        tracing::warn!("the credentials are ignored, because the server's URL lacks https://");
    }
}

/// Removes a user's impersonation, and returns it as headers. kube would reject a value outside
/// ASCII, which client-go sends as UTF-8.
pub(super) fn take_impersonation_headers(
    user: &mut AuthInfo,
) -> Result<Vec<(HeaderName, HeaderValue)>, ConnectError> {
    let mut settings = vec![
        ("as", "user".to_owned(), Vec::from_iter(user.impersonate.take())),
        ("as-uid", "uid".to_owned(), Vec::from_iter(user.impersonate_uid.take())),
        ("as-groups", "group".to_owned(), user.impersonate_groups.take().unwrap_or_default()),
    ];
    for (key, values) in user.impersonate_user_extra.take().unwrap_or_default() {
        settings.push(("as-user-extra", format!("extra-{}", escape_header_name(&key)), values));
    }
    let mut headers = Vec::new();
    for (setting, suffix, values) in settings {
        let invalid = || ConnectError(format!("invalid {setting}: expected one line of text"));
        let name = HeaderName::try_from(format!("impersonate-{suffix}")).map_err(|_| invalid())?;
        for value in values {
            let value = HeaderValue::from_bytes(value.as_bytes()).map_err(|_| invalid())?;
            headers.push((name.clone(), value));
        }
    }
    Ok(headers)
}

/// Turns the `id-token` of an `auth-provider` into the user's own token if it has text outside
/// ASCII, at which kube would panic.
pub(super) fn replace_provider_with_non_ascii_token(user: &mut AuthInfo) {
    let token = user.auth_provider.as_ref().and_then(|provider| provider.config.get("id-token"));
    if let Some(token) = token
        && !token.is_ascii()
    {
        user.token = Some(token.as_str().into());
        user.token_file = None;
        user.auth_provider = None;
    }
}

/// Reads a kubeconfig value that is either inline as Base64 (`KEY-data`) or in a file (`KEY`).
/// `key` is the name of the setting, for error messages. The inline value takes precedence. Returns
/// `None` if neither is set.
pub(super) fn read_data_or_file(
    data: Option<&str>,
    file: Option<&str>,
    key: &str,
) -> Result<Option<Vec<u8>>, ConnectError> {
    let data = data.filter(|data| !data.is_empty());
    let file = file.filter(|file| !file.is_empty());
    let result = match (data, file) {
        (Some(data), _) => STANDARD
            .decode(data.replace(['\r', '\n'], ""))
            .map_err(|_| format!("invalid {key}-data: expected Base64")),
        (None, Some(file)) => read_limited(file, MAX_CONFIG_FILE_MIB)
            .map_err(|error| format!("cannot read {key} {file}: {error}")),
        (None, None) => return Ok(None),
    };
    result.map(Some).map_err(ConnectError)
}

/// Returns the `Authorization` header for the token of a kubeconfig's user. The token file
/// takes precedence, and the inline token is the fallback if the file cannot be read.
fn read_token(user: &AuthInfo) -> Result<Option<HeaderValue>, ConnectError> {
    let inline_token = user.token.as_ref().map(|token| token.expose_secret().as_bytes().to_vec());
    let token = match read_data_or_file(None, user.token_file.as_deref(), "tokenFile") {
        Ok(file_token) => file_token.or(inline_token).unwrap_or_default(),
        Err(error) => inline_token.filter(|token| !token.is_empty()).ok_or(error)?,
    };
    let header = bearer_header(&token)?;
    if header.is_none()
        && let Some(file) = &user.token_file
        && !file.is_empty()
    {
        return Err(ConnectError(format!("tokenFile {file} is empty")));
    }
    Ok(header)
}

/// Returns the `Authorization` header for a token, or `None` if the token is empty.
fn bearer_header(token: &[u8]) -> Result<Option<HeaderValue>, ConnectError> {
    let token = token.trim_ascii();
    if token.is_empty() {
        return Ok(None);
    }
    let mut value = HeaderValue::from_bytes(&[b"Bearer ", token].concat())
        .map_err(|_| ConnectError("invalid token: expected one line of text".to_owned()))?;
    value.set_sensitive(true);
    Ok(Some(value))
}

/// Percent-encodes `%` and each byte that a header's name cannot contain, as client-go does.
fn escape_header_name(text: &str) -> String {
    let escape = |byte: u8| {
        if byte.is_ascii_alphanumeric() || b"!#$&'*+-.^_`|~".contains(&byte) {
            char::from(byte).to_string()
        } else {
            format!("%{byte:02X}")
        }
    };
    text.bytes().map(escape).collect()
}

/// Parses a client certificate and its key from PEM. Fails if only one of the two is present.
fn parse_certificate_and_key(
    chain: Option<&[u8]>,
    key: Option<&[u8]>,
    crypto_provider: &CryptoProvider,
) -> Result<Option<Arc<CertifiedKey>>, ConnectError> {
    match (chain, key) {
        (Some(chain), Some(key)) => parse_client_certificate(chain, key, crypto_provider).map(Some),
        (None, None) => Ok(None),
        _ => {
            Err(ConnectError("expected a client certificate and its key, got only one".to_owned()))
        }
    }
}
