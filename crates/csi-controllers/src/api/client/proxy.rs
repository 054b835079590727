//! Selects the proxy for the API server by the rules of Go, as kubectl and the upstream sidecars
//! do.

use std::net::IpAddr;

use http::Uri;
use hyper_util::client::proxy::matcher::{Intercept, Matcher};
use ipnet::IpNet;
use kube::Config;

use super::error::ConnectError;

/// The proxy through which the API server is reached.
pub(super) enum ApiServerProxy {
    Http(Intercept),
    Socks(Intercept),
}

impl ApiServerProxy {
    /// Returns the proxy of the kubeconfig, or else the proxy from the environment variables.
    /// `NO_PROXY` applies only to the proxy from the environment.
    pub(super) fn choose(
        config: &Config,
        environment: impl Fn(&str) -> Option<String>,
    ) -> Result<Option<Self>, ConnectError> {
        let variable = |name: &str| {
            let non_empty = |name: &str| environment(name).filter(|value| !value.is_empty());
            non_empty(name).or_else(|| non_empty(&name.to_lowercase()))
        };
        let server = &config.cluster_url;
        let (variable_name, default_port) = match server.scheme_str() {
            Some("http") => ("HTTP_PROXY", 80),
            _ => ("HTTPS_PROXY", 443),
        };
        let host = server.host().unwrap_or_default();
        let port = server.port_u16().unwrap_or(default_port);
        let is_bypassed = || bypasses_proxy(host, port, &variable("NO_PROXY").unwrap_or_default());
        match (&config.proxy_url, variable(variable_name)) {
            (Some(url), _) => Self::parse(url.to_string(), "proxy-url", server).map(Some),
            (None, Some(url)) if !is_bypassed() => {
                Self::parse(url, variable_name, server).map(Some)
            }
            (None, _) => Ok(None),
        }
    }

    /// Parses the URL of a proxy. `origin` names the setting that contains the URL, for error
    /// messages.
    fn parse(url: String, origin: &str, server: &Uri) -> Result<Self, ConnectError> {
        // If the password contains one of these characters, a part of the password would be parsed
        // as the address, and errors show the address.
        let address = url.split_once("://").map_or(&*url, |(_, rest)| rest);
        if address.rsplit_once('@').is_some_and(|(login, _)| login.contains(['/', '?', '#', '@'])) {
            let advice = "write /, ?, # and @ in its user and password as %2F, %3F, %23 and %40";
            return Err(ConnectError(format!("invalid {origin}: {advice}")));
        }
        let proxy = Matcher::builder().all(url).build_lossy().intercept(server);
        let proxy = proxy.and_then(|intercept| match intercept.uri().scheme_str() {
            Some("http" | "https") => Some(Self::Http(intercept)),
            Some("socks5" | "socks5h") => Some(Self::Socks(intercept)),
            _ => None,
        });
        // The error omits the URL, because the URL may contain a password.
        proxy.ok_or_else(|| {
            ConnectError(format!("invalid {origin}: expected a URL with http, https or socks5"))
        })
    }
}

/// Whether the proxy is skipped for a host. That is the case for `localhost`, for a loopback
/// address, and for a host that matches the `no_proxy` list.
fn bypasses_proxy(host: &str, port: u16, no_proxy: &str) -> bool {
    let host = host.trim_matches(['[', ']']).to_lowercase();
    let is_loopback = parse_ip_address(&host).is_some_and(|address| address.is_loopback());
    if host == "localhost" || is_loopback {
        return true;
    }
    let no_proxy = no_proxy.to_lowercase();
    no_proxy.split(',').map(str::trim).any(|entry| matches_no_proxy_entry(&host, port, entry))
}

/// Whether one entry of `NO_PROXY` matches a host. The entry is `*`, a CIDR, or an IP address or
/// domain with an optional port.
fn matches_no_proxy_entry(host: &str, port: u16, entry: &str) -> bool {
    if entry == "*" {
        return true;
    }
    let host_address = parse_ip_address(host);
    if let Ok(network) = entry.parse::<IpNet>() {
        return host_address.is_some_and(|address| network.contains(&address));
    }
    let mut entry_host = entry;
    // The colons in an IPv6 address do not start a port.
    if parse_ip_address(entry).is_none()
        && let Some((name, entry_port)) = entry.rsplit_once(':')
    {
        if !entry_port.is_empty() && entry_port.parse() != Ok(port) {
            return false;
        }
        entry_host = name;
    }
    if host_address.is_some() {
        return parse_ip_address(entry_host) == host_address;
    }
    match entry_host.strip_prefix("*.").or_else(|| entry_host.strip_prefix('.')) {
        Some(domain) => is_subdomain(host, domain),
        None => host == entry_host || is_subdomain(host, entry_host),
    }
}

/// Parses an IP address, with or without brackets. An IPv4-mapped IPv6 address becomes an IPv4
/// address.
fn parse_ip_address(text: &str) -> Option<IpAddr> {
    let bare = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(text);
    bare.parse().ok().map(|address: IpAddr| address.to_canonical())
}

fn is_subdomain(host: &str, domain: &str) -> bool {
    !domain.is_empty() && host.strip_suffix(domain).is_some_and(|prefix| prefix.ends_with('.'))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    /// Returns the URL of the proxy that the API server client would use with this configuration
    /// and these environment variables, or `None` for a direct connection.
    fn choose(config: &Config, variables: &[(&str, &str)]) -> Result<Option<String>, String> {
        let environment = |name: &str| {
            let (_, value) = variables.iter().find(|(key, _)| *key == name)?;
            Some((*value).to_owned())
        };
        let proxy =
            ApiServerProxy::choose(config, environment).map_err(|error| error.to_string())?;
        Ok(proxy.map(|(ApiServerProxy::Http(intercept) | ApiServerProxy::Socks(intercept))| {
            intercept.uri().to_string()
        }))
    }

    #[test]
    fn a_proxy_url_with_an_unescaped_password_is_rejected_and_the_error_hides_the_password() {
        let server = Uri::from_static("https://api.example.org");
        for url in ["http://u:secret/x@proxy:1", "u:secret#x@proxy:1", "http://u:x@secret@proxy:1"]
        {
            let error = ApiServerProxy::parse(url.into(), "HTTPS_PROXY", &server)
                .err()
                .unwrap()
                .to_string();
            assert!(
                error.starts_with("invalid HTTPS_PROXY") && !error.contains("secret"),
                "{error}"
            );
        }
        assert!(
            ApiServerProxy::parse("http://u:x%40y@proxy:1/".into(), "HTTPS_PROXY", &server).is_ok()
        );
    }

    #[test]
    fn the_proxy_is_skipped_if_the_api_server_is_on_loopback_or_matches_the_no_proxy_variable() {
        for (server, direct, proxied) in [
            ("127.0.0.1:6443", &[""][..], &[][..]),
            ("[::1]:6443", &[""], &[]),
            ("localhost", &[""], &[]),
            (
                "api.Corp.example",
                &["*", "corp.example", ".corp.example", "*.example", "a, API.corp.example:443"],
                &["", ",", ".", "orp.example", ".api.corp.example", "corp.example:80", "0.0.0.0/0"],
            ),
            (
                "10.96.0.1:6443",
                &[",10.96.0.1", "10.96.0.1:6443", "a/b,10.96.0.7/12"],
                &["10.96.0.10", "10.96.0.1:443", "10.0.0.0/16", "0.1", "::/0"],
            ),
            ("[fd00::1]", &["fd00:0::1", "[fd00::1]:443", "fd00::/8"], &["fd00::2", "[fd00::1]:1"]),
        ] {
            let config = Config::new(format!("https://{server}").parse().unwrap());
            for list in direct.iter().chain(proxied) {
                let proxy = choose(&config, &[("HTTPS_PROXY", "proxy:1"), ("NO_PROXY", list)]);
                assert_eq!(proxy.unwrap().is_none(), direct.contains(list), "{server} {list}");
            }
        }
    }

    #[test]
    fn the_api_client_uses_the_proxy_from_the_kubeconfig_or_else_from_the_https_proxy_variable() {
        let mut config = Config::new("https://cluster".parse().unwrap());
        assert_eq!(choose(&config, &[("HTTP_PROXY", "a:1")]), Ok(None));
        let lower = [("HTTPS_PROXY", ""), ("https_proxy", "a:1")];
        assert_eq!(choose(&config, &lower).unwrap().unwrap(), "http://a:1/");
        assert_eq!(
            choose(&config, &[("HTTPS_PROXY", "ftp://me:secret@a")]).unwrap_err(),
            "invalid HTTPS_PROXY: expected a URL with http, https or socks5"
        );
        config.proxy_url = "socks5://b:2".parse().ok();
        let both = [("HTTPS_PROXY", "a:1"), ("NO_PROXY", "*")];
        assert_eq!(choose(&config, &both).unwrap().unwrap(), "socks5://b:2/");
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn junk_entries_in_the_no_proxy_variable_do_not_change_whether_a_host_uses_the_proxy(noise in r"[0-9x-zé:./\[\], ]{0,30}", name in "[a-c]{1,5}") {
            let host = format!("api.{name}");
            prop_assert!(!bypasses_proxy(&host, 443, &noise));
            let list = format!("{noise},{name},{noise}");
            prop_assert!(bypasses_proxy(&host, 443, &list));
        }

        #[test]
        fn a_cidr_in_the_no_proxy_variable_matches_only_the_addresses_of_that_network(address: [u8; 4], bits in 1..=32_u8) {
            let network = format!("{}/{bits}", IpAddr::from(address));
            prop_assert!(bypasses_proxy(&IpAddr::from(address).to_string(), 443, &network));
            let other = std::net::Ipv4Addr::from(u32::from_be_bytes(address) ^ (1 << (32 - bits)));
            prop_assert_eq!(bypasses_proxy(&other.to_string(), 443, &network), other.is_loopback());
        }
    }
}
