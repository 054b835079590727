//! Parses the readiness checks in the configuration file into the `Check` type of the library.
//!
//! The doc comments on the types that derive `JsonSchema` appear in the JSON Schema.

use std::fmt;
use std::marker::PhantomData;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use csi_identity::{Check, Endpoint, InvalidValue, OnFailure};
use schemars::JsonSchema;
use serde::de::value::{MapAccessDeserializer, SeqAccessDeserializer};
use serde::de::{Error, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};
use tonic::codegen::http::Uri;

use super::deserializers::{deserialize_duration, deserialize_scalar};
use super::variables::Expanded;

/// A check with the name under which Probe reports it.
#[derive(Clone, Debug, PartialEq, Deserialize, JsonSchema)]
#[serde(try_from = "CheckSettings")]
pub(super) struct NamedCheck {
    pub(super) name: String,
    #[schemars(skip)]
    pub(super) check: Check,
    #[schemars(skip)]
    pub(super) asks_for_restart: bool,
}

/// Declares a struct with the given fields, plus one optional field for each kind of readiness
/// check (`tcp`, `http`, `exec` and so on).
///
/// This macro replaces serde's `flatten`, which would accept unknown keys and drop the line numbers
/// from errors.
macro_rules! with_check_keys {
    ($(#[$attribute:meta])* struct $name:ident { $($fields:tt)* }) => {
        $(#[$attribute])*
        #[derive(Debug, Deserialize, JsonSchema)]
        #[serde(deny_unknown_fields)]
        struct $name {
            $($fields)*
            /// host:port that has to accept connections
            #[serde(default, deserialize_with = "deserialize_check::<_, String>")]
            #[schemars(with = "String")]
            tcp: Option<Check>,
            /// http:// or https:// URL that must respond
            #[serde(default, deserialize_with = "deserialize_check::<_, Http>")]
            #[schemars(with = "Short<Http>")]
            http: Option<Check>,
            /// Command that has to exit with 0
            #[serde(default, deserialize_with = "deserialize_exec_check")]
            #[schemars(with = "Short<Vec<String>>")]
            exec: Option<Check>,
            /// File that has to exist
            #[serde(default, deserialize_with = "deserialize_path_check")]
            #[schemars(with = "String")]
            path: Option<Check>,
            /// Path that must be a mount point
            #[serde(default, deserialize_with = "deserialize_check::<_, Mount>")]
            #[schemars(with = "Short<Mount>")]
            mount: Option<Check>,
            /// Unix socket of a gRPC server that must be ready
            #[serde(default, deserialize_with = "deserialize_check::<_, Grpc>")]
            #[schemars(with = "Short<Grpc>")]
            grpc: Option<Check>,
        }

        impl $name {
            /// Returns one readiness check for each of the keys `tcp`, `http`, `exec`, `path`,
            /// `mount` and `grpc` that the configuration file sets in this entry.
            fn configured_checks(&self) -> Vec<Check> {
                let checks =
                    [&self.tcp, &self.http, &self.exec, &self.path, &self.mount, &self.grpc];
                checks.into_iter().flatten().cloned().collect()
            }
        }
    };
}

with_check_keys! {
    /// A check. It needs exactly one of tcp, http, exec, path, mount, grpc and any_of
    struct CheckSettings {
        name: String,
        /// Alternatives; at least one must pass
        any_of: Option<Vec<Alternative>>,
        #[serde(default, deserialize_with = "deserialize_duration")]
        #[schemars(with = "String")]
        interval: Option<Duration>,
        #[serde(default, deserialize_with = "deserialize_duration")]
        #[schemars(with = "String")]
        timeout: Option<Duration>,
        /// Number of failures in a row before the check fails
        #[serde(default, deserialize_with = "deserialize_scalar")]
        failure_threshold: Option<u32>,
        /// Number of successes in a row before the check passes again
        #[serde(default, deserialize_with = "deserialize_scalar")]
        success_threshold: Option<u32>,
        /// What a failure means; not_ready by default
        on_failure: Option<Failure>,
    }
}

with_check_keys! {
    /// One of tcp, http, exec, path, mount and grpc
    struct Alternative {}
}

#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Http {
    url: String,
    #[serde(default, deserialize_with = "deserialize_scalar")]
    status: Option<u16>,
    body: Option<String>,
    /// PEM file with the CA certificate or the server's own certificate, relative to this file; by
    /// default, the system's CAs are trusted
    ca_file: Option<String>,
    /// Name to expect in the certificate; the host of the URL by default
    server_name: Option<String>,
    /// Accept any certificate
    #[serde(default, deserialize_with = "deserialize_scalar")]
    insecure_skip_verify: bool,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Mount {
    path: String,
    fs_type: Option<String>,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Grpc {
    endpoint: String,
    /// Protocol to use; by default Probe, or grpc.health.v1 if the server has no Probe
    service: Option<GrpcService>,
    /// Service name to send to grpc.health.v1; the whole server by default
    health_service: Option<String>,
}

#[derive(Clone, Copy, Debug, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
enum GrpcService {
    Csi,
    Health,
}

#[derive(Clone, Copy, Debug, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
enum Failure {
    /// A restart may help: Probe and /livez of `serve` fail. An agent restarts nothing
    Error,
    /// The driver is not ready
    NotReady,
    /// The driver stays ready, and reports this check as degraded
    Degraded,
}

impl TryFrom<CheckSettings> for NamedCheck {
    type Error = anyhow::Error;

    fn try_from(settings: CheckSettings) -> anyhow::Result<Self> {
        let mut checks = settings.configured_checks();
        if let Some(alternatives) = &settings.any_of {
            checks.push(combine_alternatives(alternatives)?);
        }
        let Ok([mut check]) = <[Check; 1]>::try_from(checks) else {
            bail!("expected one of tcp, http, exec, path, mount and grpc, or any_of");
        };
        if let Some(interval) = settings.interval {
            check = check.interval(interval);
        }
        if let Some(timeout) = settings.timeout {
            ensure!(!timeout.is_zero(), "expected a timeout above 0");
            check = check.timeout(timeout);
        }
        if let Some(failures) = settings.failure_threshold {
            check = check.failure_threshold(failures);
        }
        if let Some(successes) = settings.success_threshold {
            check = check.success_threshold(successes);
        }
        let check = match settings.on_failure {
            Some(Failure::Error) => check.on_failure(OnFailure::Error),
            Some(Failure::NotReady) | None => check,
            Some(Failure::Degraded) => check.optional(),
        };
        let asks_for_restart = matches!(settings.on_failure, Some(Failure::Error));
        Ok(Self { name: settings.name, check, asks_for_restart })
    }
}

/// Combines the entries of `any_of` into one check, which passes if at least one entry passes.
fn combine_alternatives(alternatives: &[Alternative]) -> anyhow::Result<Check> {
    let mut checks = Vec::new();
    for alternative in alternatives {
        let Ok([check]) = <[Check; 1]>::try_from(alternative.configured_checks()) else {
            bail!("expected one of tcp, http, exec, path, mount and grpc in each entry of any_of");
        };
        checks.push(check);
    }
    checks.into_iter().reduce(Check::or).context("expected at least one entry in any_of")
}

/// The target of a readiness check, such as a URL or a mount point. The configuration file gives
/// the target as one string, or as a mapping with more options.
trait CheckTarget: Sized {
    /// Creates the target of a readiness check from a single string in the configuration file, such
    /// as a URL or a path.
    fn from_text(text: String) -> Self;
    /// Builds the readiness check for this target, such as a URL or a mount point. Expands the
    /// environment variables in the target, and fails if the target is invalid.
    fn into_check(self) -> anyhow::Result<Check>;
}

// A plain string is the `host:port` of a TCP check.
impl CheckTarget for String {
    fn from_text(text: String) -> Self {
        text
    }

    fn into_check(self) -> anyhow::Result<Check> {
        let address = Expanded::address(&self, |text| network_check(text, Check::tcp).is_ok())?;
        network_check(&address, Check::tcp)
    }
}

impl CheckTarget for Http {
    fn from_text(url: String) -> Self {
        Self { url, ..Self::default() }
    }

    fn into_check(self) -> anyhow::Result<Check> {
        let url = Expanded::address(&self.url, |text| network_check(text, Check::http).is_ok())?;
        let mut check = network_check(&url, Check::http)?;
        if let Some(status) = self.status {
            ensure!(
                (200..600).contains(&status),
                "expected a status from 200 to 599, got {status}"
            );
            check = check.status(status);
        }
        if let Some(body) = &self.body {
            ensure!(
                !matches!(self.status, Some(204 | 304)),
                "a response with this status has no body"
            );
            check = check.body(body);
        }
        let has_verification_settings = self.ca_file.is_some() || self.server_name.is_some();
        let is_https = url.secret().to_ascii_lowercase().starts_with("https:");
        ensure!(
            is_https || !(has_verification_settings || self.insecure_skip_verify),
            "ca_file, server_name and insecure_skip_verify need an https:// URL"
        );
        ensure!(
            self.ca_file.is_none() || !self.insecure_skip_verify,
            "expected either ca_file or insecure_skip_verify, got both"
        );
        if let Some(file) = self.ca_file {
            check = path_check(&file, |file| check.ca_file(file))?;
        }
        if let Some(name) = &self.server_name {
            let is_host = !name.is_empty() && !name.contains([':', '/', ' ', '*']);
            let is_valid = is_host || name.parse::<IpAddr>().is_ok();
            ensure!(
                is_valid,
                "expected a host name without a port or wildcard as server_name, got {name:?}"
            );
            check = check.server_name(name);
        }
        if self.insecure_skip_verify {
            check = check.insecure_skip_verify();
        }
        Ok(check)
    }
}

impl CheckTarget for Mount {
    fn from_text(path: String) -> Self {
        Self { path, fs_type: None }
    }

    fn into_check(self) -> anyhow::Result<Check> {
        let check = path_check(&self.path, Check::mount)?;
        Ok(match &self.fs_type {
            Some(fs_type) => check.fs_type(fs_type),
            None => check,
        })
    }
}

impl CheckTarget for Grpc {
    fn from_text(endpoint: String) -> Self {
        Self { endpoint, service: None, health_service: None }
    }

    fn into_check(self) -> anyhow::Result<Check> {
        let text =
            Expanded::address(&self.endpoint, |text| text.secret().parse::<Endpoint>().is_ok())?;
        let endpoint = match text.secret().parse::<Endpoint>() {
            Err(_) if text.has_variables() => {
                bail!(
                    "invalid endpoint {text:?}: expected a socket such as unix:///run/csi/csi.sock"
                )
            }
            result => result?,
        };
        let mut check = Check::grpc(endpoint.clone());
        if text.has_variables() {
            check = check.mask(&endpoint.to_string(), text.written());
            check = check.mask(&endpoint.path().to_string_lossy(), text.written());
            // A connection error names the directory that is missing or denies access.
            for directory in endpoint.path().ancestors().skip(1).filter_map(Path::to_str) {
                if directory != "/" && !text.written().contains(directory) {
                    check = check.mask(directory, "a directory of that path");
                }
            }
        }
        if matches!(self.service, Some(GrpcService::Csi)) && self.health_service.is_some() {
            tracing::warn!("service: csi has no effect: health_service selects grpc.health.v1");
        }
        Ok(match (self.service, self.health_service) {
            (Some(GrpcService::Csi) | None, None) => check,
            (_, name) => check.health_service(&name.unwrap_or_default()),
        })
    }
}

/// Creates a TCP or HTTP check with `new_check`. Rejects an address or URL to which no connection
/// can ever succeed, because the host is malformed or the port is 0.
fn network_check(
    target: &Expanded,
    new_check: fn(&str) -> Result<Check, InvalidValue>,
) -> anyhow::Result<Check> {
    // The written form counts, because a `/` in a password would make the user name the host.
    let written = target.written();
    let after_scheme = written.split_once("://").map_or(written, |(_, rest)| rest);
    let written_address = after_scheme.split(['/', '?', '#']).next().unwrap_or_default();
    ensure!(
        !written_address.contains('@'),
        "expected no user name or password, because checks send no credentials"
    );
    let check = target.parse(new_check)?;
    let uri: Uri = target.secret().parse()?;
    let host = uri.host().unwrap_or_default();
    ensure!(
        is_valid_host(host),
        "expected a host name, an IP address or $(VARIABLE), got {written_address:?}"
    );
    ensure!(uri.port_u16() != Some(0), "expected a port from 1 to 65535, got {written_address:?}");
    let address = uri.authority().map_or("", |address| address.as_str());
    if address == written_address {
        return Ok(check);
    }
    // The errors of TLS show the host in quotes, and without its port.
    let quoted_host = format!("{:?}", host.trim_matches(['[', ']']));
    Ok(check.mask(address, written_address).mask(&quoted_host, &format!("{written_address:?}")))
}

/// Returns whether the host of a URI is a valid IPv6 address, IPv4 address or host name.
fn is_valid_host(host: &str) -> bool {
    if let Some(after_bracket) = host.strip_prefix('[') {
        // An IPv6 address may have a zone, as in `[fe80::1%eth0]`.
        let address = after_bracket.split([']', '%']).next();
        return address.is_some_and(|address| address.parse::<IpAddr>().is_ok());
    }
    let parts: Vec<_> = host.split('.').collect();
    let is_numeric = parts.iter().all(|part| part.parse::<u32>().is_ok());
    if is_numeric {
        return parts.len() <= 4 && parts.iter().all(|part| part.parse::<u8>().is_ok());
    }
    let is_allowed =
        |character: char| character.is_ascii_alphanumeric() || "-._".contains(character);
    !host.contains("..") && host.chars().all(is_allowed)
}

/// Expands the environment variables in a path, and creates a check for it with `new_check`. Rejects
/// an empty path.
fn path_check(text: &str, new_check: impl FnOnce(PathBuf) -> Check) -> anyhow::Result<Check> {
    ensure!(!text.is_empty(), "expected a path, got an empty text");
    let path = Expanded::bracketed(text)?;
    Ok(new_check(path.secret().into()).mask(path.secret(), path.written()))
}

/// Deserializes the configuration key `path` into a readiness check, which passes while a file
/// exists at that path.
fn deserialize_path_check<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<Check>, D::Error> {
    let text = Option::<String>::deserialize(deserializer)?;
    let Some(text) = text else { return Ok(None) };
    path_check(&text, Check::path).map(Some).map_err(D::Error::custom)
}

/// For the schema: text, or the form with more keys
#[derive(JsonSchema)]
#[serde(untagged)]
#[expect(dead_code, reason = "only its schema is used")]
enum Short<T> {
    Text(String),
    Full(T),
}

/// Deserializes a readiness check from a string or a mapping. The check is validated during
/// deserialization, so that an error has the right line number.
fn deserialize_check<'de, D: Deserializer<'de>, T: CheckTarget + Deserialize<'de>>(
    deserializer: D,
) -> Result<Option<Check>, D::Error> {
    struct TargetVisitor<T>(PhantomData<T>);
    impl<'de, T: CheckTarget + Deserialize<'de>> Visitor<'de> for TargetVisitor<T> {
        type Value = T;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("text or a mapping")
        }

        fn visit_str<E: Error>(self, text: &str) -> Result<T, E> {
            Ok(T::from_text(text.to_owned()))
        }

        fn visit_seq<A: SeqAccess<'de>>(self, _: A) -> Result<T, A::Error> {
            Err(A::Error::custom(
                "expected text or a mapping, got a list; put an IPv6 address in quotes, or if one of \
                 several is enough, write any_of: [{tcp: FIRST}, {tcp: SECOND}]",
            ))
        }

        fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<T, A::Error> {
            T::deserialize(MapAccessDeserializer::new(map))
        }
    }
    let target = deserializer.deserialize_any(TargetVisitor::<T>(PhantomData))?;
    target.into_check().map(Some).map_err(D::Error::custom)
}

/// Deserializes a readiness check that runs a command. The command is a list or a string. A string
/// with shell syntax is rejected, because no shell runs the command.
fn deserialize_exec_check<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<Check>, D::Error> {
    struct CommandVisitor;
    impl<'de> Visitor<'de> for CommandVisitor {
        type Value = Vec<String>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("a command such as [pg_isready, -q]")
        }

        fn visit_str<E: Error>(self, text: &str) -> Result<Self::Value, E> {
            let is_shell_syntax = |character| "'\"\\|&;<>()$`*?~".contains(character);
            if text.contains(is_shell_syntax) {
                let reason =
                    format!("expected a list such as [sh, -c, {text:?}]: there is no shell");
                return Err(E::custom(reason));
            }
            Ok(text.split_whitespace().map(str::to_owned).collect())
        }

        fn visit_seq<A: SeqAccess<'de>>(self, list: A) -> Result<Self::Value, A::Error> {
            Vec::deserialize(SeqAccessDeserializer::new(list))
        }
    }
    let command = deserializer.deserialize_any(CommandVisitor)?;
    if command.first().is_none_or(String::is_empty) {
        return Err(D::Error::custom("expected a command such as [pg_isready, -q]"));
    }
    Ok(Some(Check::exec(command)))
}
