//! Keeps the token and the client certificate for the API server up to date.
//!
//! The credentials come from the kubeconfig and its files, or from a login plugin. The result of
//! the latest attempt to load them is cached, even if the attempt failed. A request loads the
//! credentials again if they have expired, if the server has rejected them, or if the attempt
//! failed. Only one attempt runs at a time, and attempts are at least [`MIN_LIFETIME`] apart.

mod exec_plugin;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use csi_identity::read_limited;
use http::HeaderValue;
use kube::config::AuthInfo;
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
/// How long credentials from files are used before the files are read again.
const FILE_LIFETIME: Duration = Duration::from_secs(60);
/// How long the result of a login attempt is reused in any case, even after a failure or a
/// rejection. A burst of requests therefore causes only one login.
const MIN_LIFETIME: Duration = Duration::from_secs(2);
/// How long before its expiry a token is renewed, so that the token does not expire on the way to
/// the server.
const EXPIRY_MARGIN: Duration = Duration::from_secs(10);
/// The default time after which a login plugin is killed.
const LOGIN_PLUGIN_TIMEOUT: Duration = Duration::from_secs(45);

/// Loads the credentials of a kubeconfig's user, caches them, and renews them when needed.
pub(super) struct CredentialsProvider {
    user: AuthInfo,
    crypto_provider: Arc<CryptoProvider>,
    /// The cached result of the latest login, or `None` before a login plugin has run. The lock is
    /// held during a login.
    latest_attempt: Arc<Mutex<Option<LoginAttempt>>>,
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
        user: AuthInfo,
        crypto_provider: Arc<CryptoProvider>,
    ) -> Result<Self, ConnectError> {
        let given = Credentials::from_kubeconfig_user(&user, &crypto_provider)?;
        // As in client-go, other credentials win over a plugin.
        let has_others = given.token.is_some()
            || given.certificate.is_some()
            || user.username.as_ref().is_some_and(|name| !name.is_empty())
            || user.auth_provider.is_some();
        let user = AuthInfo { exec: user.exec.filter(|_| !has_others), ..user };
        let first = user.exec.is_none().then(|| LoginAttempt::new(Ok(Arc::new(given))));
        Ok(Self { user, crypto_provider, latest_attempt: Arc::new(Mutex::new(first)) })
    }

    /// Returns the current credentials, and first renews them if needed. A login plugin is killed
    /// after the given timeout, or by default after [`LOGIN_PLUGIN_TIMEOUT`].
    pub(super) async fn credentials(
        &self,
        limit: Option<Duration>,
    ) -> Result<Arc<Credentials>, ConnectError> {
        let mut latest_attempt = Arc::clone(&self.latest_attempt).lock_owned().await;
        if let Some(attempt) = latest_attempt.as_ref().filter(|it| it.is_reusable()) {
            return attempt.result.clone();
        }
        let Some(exec) = self.user.exec.clone() else {
            let result =
                Credentials::from_kubeconfig_user(&self.user, &self.crypto_provider).map(Arc::new);
            // Files may be removed after the start, or be half replaced just now.
            let result =
                result.or_else(|error| latest_attempt.take().map_or(Err(error), |it| it.result));
            return latest_attempt.insert(LoginAttempt::new(result)).result.clone();
        };
        let crypto_provider = Arc::clone(&self.crypto_provider);
        // The plugin runs in its own task, so that a cancelled request does not abort the login
        // that other requests wait for.
        let login = tokio::spawn(async move {
            let answer =
                exec_plugin::run_login_plugin(&exec, limit.unwrap_or(LOGIN_PLUGIN_TIMEOUT)).await;
            let result =
                answer.and_then(|it| Credentials::from_plugin_output(&it, &crypto_provider));
            let command = exec.command.unwrap_or_default();
            let result = result.map_err(|it| ConnectError(format!("login plugin {command}: {it}")));
            latest_attempt.insert(LoginAttempt::new(result.map(Arc::new))).result.clone()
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
        let inline = user.token.as_ref().map(|it| it.expose_secret().as_bytes().to_vec());
        let token = match read_data_or_file(None, user.token_file.as_deref(), "tokenFile") {
            Ok(token) => token.or(inline),
            Err(error) => Some(inline.filter(|it| !it.is_empty()).ok_or(error)?),
        };
        let token = bearer_header(&token.unwrap_or_default())?;
        if token.is_none()
            && let Some(file) = user.token_file.as_ref().filter(|it| !it.is_empty())
        {
            return Err(ConnectError(format!("tokenFile {file} is empty")));
        }
        let (data, file) = (&user.client_certificate_data, &user.client_certificate);
        let chain = read_data_or_file(data.as_deref(), file.as_deref(), "client-certificate")?;
        let data = user.client_key_data.as_ref().map(ExposeSecret::expose_secret);
        // As in client-go, a key without a certificate is ignored.
        let key = match chain {
            Some(_) => read_data_or_file(data, user.client_key.as_deref(), "client-key")?,
            None => None,
        };
        let certificate =
            parse_certificate_and_key(chain.as_deref(), key.as_deref(), crypto_provider)?;
        Ok(Self { token, certificate, lifetime: Some(FILE_LIFETIME), ..Self::default() })
    }

    /// Parses the credentials that a login plugin has printed.
    fn from_plugin_output(
        answer: &exec_plugin::ExecCredentialStatus,
        crypto_provider: &CryptoProvider,
    ) -> Result<Self, ConnectError> {
        fn given(text: &Option<String>) -> Option<&[u8]> {
            text.as_ref().map(String::as_bytes).filter(|it| !it.is_empty())
        }
        let token = bearer_header(given(&answer.token).unwrap_or_default())?;
        let (chain, key) = (given(&answer.client_certificate_data), given(&answer.client_key_data));
        let certificate = parse_certificate_and_key(chain, key, crypto_provider)?;
        if token.is_none() && certificate.is_none() {
            return Err(ConnectError("its output has no token and no certificate".to_owned()));
        }
        let lifetime = answer.lifetime().map(|it| it.saturating_sub(EXPIRY_MARGIN));
        Ok(Self { token, certificate, lifetime, ..Self::default() })
    }
}

impl LoginAttempt {
    fn new(result: Result<Arc<Credentials>, ConnectError>) -> Self {
        Self { finished_at: Instant::now(), result }
    }

    /// Whether the result of this attempt can still be used without a new login.
    fn is_reusable(&self) -> bool {
        let age = self.finished_at.elapsed();
        age < MIN_LIFETIME
            || self.result.as_ref().is_ok_and(|it| {
                !it.is_rejected.load(Ordering::Relaxed) && it.lifetime.is_none_or(|it| age < it)
            })
    }
}

/// Reads a kubeconfig value that is either inline as Base64 (`KEY-data`) or in a file (`KEY`). The
/// inline value takes precedence. Returns `None` if neither is set.
pub(super) fn read_data_or_file(
    data: Option<&str>,
    file: Option<&str>,
    key: &str,
) -> Result<Option<Vec<u8>>, ConnectError> {
    let result = match (data.filter(|it| !it.is_empty()), file.filter(|it| !it.is_empty())) {
        (Some(data), _) => STANDARD
            .decode(data.replace(['\r', '\n'], ""))
            .map_err(|_| format!("invalid {key}-data: expected Base64")),
        (None, Some(file)) => read_limited(file, MAX_CONFIG_FILE_MIB)
            .map_err(|it| format!("cannot read {key} {file}: {it}")),
        (None, None) => return Ok(None),
    };
    result.map(Some).map_err(ConnectError)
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
