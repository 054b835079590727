//! Keeps the token and the client certificate of a user up to date.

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

/// The size limit of a kubeconfig, of each file that it names, and of a login plugin's output.
pub(super) const MAX_CONFIG_FILE_MIB: u32 = 16;
/// How often files are read.
const FILE_LIFETIME: Duration = Duration::from_secs(60);
/// Also after a refusal or a failure, so that a burst of requests causes one login.
const MIN_LIFETIME: Duration = Duration::from_secs(2);
/// So that a token does not expire on its way.
const EXPIRY_MARGIN: Duration = Duration::from_secs(10);
const LOGIN_PLUGIN_TIMEOUT: Duration = Duration::from_secs(45);

pub(super) struct CredentialsProvider {
    user: AuthInfo,
    crypto_provider: Arc<CryptoProvider>,
    latest_attempt: Arc<Mutex<Option<LoginAttempt>>>,
}

#[derive(Default)]
pub(super) struct Credentials {
    /// The value of `Authorization`.
    pub(super) token: Option<HeaderValue>,
    pub(super) certificate: Option<Arc<CertifiedKey>>,
    /// None if they last until they are refused.
    lifetime: Option<Duration>,
    is_rejected: AtomicBool,
}

struct LoginAttempt {
    finished_at: Instant,
    result: Result<Arc<Credentials>, ConnectError>,
}

impl CredentialsProvider {
    /// Reads files at once. A plugin runs when the credentials are needed.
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

    /// Renews them if it is time. The limit is for a plugin.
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
        // In a task, so that a request that gives up does not end the login of the others.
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
    /// The server has answered with 401.
    pub(super) fn mark_rejected(&self) {
        self.is_rejected.store(true, Ordering::Relaxed);
    }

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
        // As in client-go, a key without a certificate does not count.
        let key = match chain {
            Some(_) => read_data_or_file(data, user.client_key.as_deref(), "client-key")?,
            None => None,
        };
        let certificate =
            parse_certificate_and_key(chain.as_deref(), key.as_deref(), crypto_provider)?;
        Ok(Self { token, certificate, lifetime: Some(FILE_LIFETIME), ..Self::default() })
    }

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

    fn is_reusable(&self) -> bool {
        let age = self.finished_at.elapsed();
        age < MIN_LIFETIME
            || self.result.as_ref().is_ok_and(|it| {
                !it.is_rejected.load(Ordering::Relaxed) && it.lifetime.is_none_or(|it| age < it)
            })
    }
}

/// A value of a kubeconfig that is given as `KEY-data` in Base64, or as the file `KEY`.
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
