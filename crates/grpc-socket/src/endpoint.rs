//! Addresses of Unix sockets.

use std::os::fd::OwnedFd;
use std::os::unix::net;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::{fmt, io};

use tokio::net::UnixStream;

/// The maximum length of a Unix socket's path, in bytes. `sun_path` has 108 bytes on Linux and 104
/// bytes on macOS, including the final NUL.
pub(crate) const MAX_PATH_LEN: usize = if cfg!(target_os = "linux") { 107 } else { 103 };

/// The address of a Unix socket, such as `unix:///run/csi/csi.sock`.
///
/// `unix:///path`, `unix:/path` and `/path` mean the same. The path is absolute, valid UTF-8 and
/// short enough for the kernel.
///
/// ```
/// use grpc_socket::Endpoint;
///
/// let endpoint: Endpoint = "/run/csi/csi.sock".parse()?;
/// assert_eq!(endpoint.to_string(), "unix:///run/csi/csi.sock");
/// # Ok::<(), grpc_socket::InvalidEndpoint>(())
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Endpoint(PathBuf);

/// Error returned for an invalid [`Endpoint`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid endpoint {value:?}: expected {expected}")]
pub struct InvalidEndpoint {
    value: String,
    expected: String,
}

impl Endpoint {
    /// Creates the endpoint of the socket at an absolute path. Use [`str::parse`] for text that may
    /// start with `unix:`.
    ///
    /// # Errors
    ///
    /// Fails if the path is relative, longer than 107 bytes or not UTF-8. Also fails if it contains
    /// a control character, or ends in a space, `/`, `/.` or `/..`.
    pub fn from_path(path: impl AsRef<Path>) -> Result<Self, InvalidEndpoint> {
        let path = path.as_ref();
        let value = path.to_string_lossy();
        if path.to_str().is_none() {
            return invalid(&value, "valid UTF-8");
        }
        Self::validate_path(&value, &value, MAX_PATH_LEN)
    }

    /// Parses the endpoint that a user gives to an interactive command. Unlike [`str::parse`], this
    /// accepts a relative path, and on Linux a path that is too long to bind, such as a pod's socket
    /// as its node sees it.
    ///
    /// # Errors
    ///
    /// Fails if the value is no path of a socket.
    #[doc(hidden)]
    pub fn parse_for_client(value: &str) -> Result<Self, InvalidEndpoint> {
        let max_len = if cfg!(target_os = "linux") { usize::MAX } else { MAX_PATH_LEN };
        if !value.contains(':')
            && let Ok(path) = std::path::absolute(value)
            && let Some(path) = path.to_str()
        {
            return Self::validate_path(value, path, max_len);
        }
        Self::validate_path(value, without_scheme(value)?, max_len)
    }

    /// Opens a plain connection to the socket.
    ///
    /// # Errors
    ///
    /// Returns the error of the system call.
    #[doc(hidden)]
    pub async fn connect(&self) -> io::Result<UnixStream> {
        let (path, _open_file) = self.short_path()?;
        UnixStream::connect(path).await
    }

    /// Does the same as [`Self::connect`] outside of an async runtime.
    ///
    /// # Errors
    ///
    /// Returns the error of the system call.
    #[doc(hidden)]
    pub fn connect_blocking(&self) -> io::Result<net::UnixStream> {
        let (path, _open_file) = self.short_path()?;
        net::UnixStream::connect(path)
    }

    /// Returns the path of the socket, which is always valid UTF-8.
    pub fn path(&self) -> &Path {
        &self.0
    }

    /// Returns the directory that contains the socket.
    pub(crate) fn directory(&self) -> &Path {
        self.0.parent().unwrap_or(Path::new("/"))
    }

    /// Returns a path to the socket that `connect` accepts. The path is valid while the returned file
    /// is open.
    fn short_path(&self) -> io::Result<(PathBuf, Option<OwnedFd>)> {
        #[cfg(target_os = "linux")]
        if self.0.as_os_str().len() > MAX_PATH_LEN {
            use rustix::fs::{Mode, OFlags};
            use std::os::fd::AsRawFd;

            let file = rustix::fs::open(&self.0, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
            return Ok((format!("/proc/self/fd/{}", file.as_raw_fd()).into(), Some(file)));
        }
        Ok((self.0.clone(), None))
    }

    /// Validates a socket path, and creates its endpoint. `value` is the user's whole input, which
    /// errors quote.
    fn validate_path(value: &str, path: &str, max_len: usize) -> Result<Self, InvalidEndpoint> {
        if !path.starts_with('/') {
            return invalid(value, "an absolute path, such as unix:///run/csi/csi.sock");
        }
        if path.contains(char::is_control) || path.trim_end() != path {
            return invalid(value, "no control characters, and no space at the end");
        }
        if path.ends_with('/') || path.ends_with("/.") || path.ends_with("/..") {
            return invalid(value, "the path of a socket, not of a directory");
        }
        // Collecting the components removes repeated slashes.
        let path: PathBuf = Path::new(path).components().collect();
        let len = path.as_os_str().len();
        if len > max_len {
            let expected = format!("a path of at most {max_len} bytes, got {len}");
            return invalid(value, &expected);
        }
        Ok(Self(path))
    }
}

impl FromStr for Endpoint {
    type Err = InvalidEndpoint;

    fn from_str(value: &str) -> Result<Self, InvalidEndpoint> {
        Self::validate_path(value, without_scheme(value)?, MAX_PATH_LEN)
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "unix://{}", self.0.display())
    }
}

/// Returns the path in an endpoint that may start with `unix:`.
fn without_scheme(value: &str) -> Result<&str, InvalidEndpoint> {
    let Some(rest) = value.strip_prefix("unix:") else {
        if value.contains(':') && !value.starts_with('/') {
            return invalid(value, "a Unix socket, such as unix:///run/csi/csi.sock");
        }
        return Ok(value);
    };
    match rest.strip_prefix("//") {
        // In `unix://run/csi.sock`, `run` is the name of a host.
        Some(path) if !path.starts_with('/') && !path.is_empty() => {
            invalid(value, &format!("three slashes, as in unix:///{path}"))
        }
        path => Ok(path.unwrap_or(rest)),
    }
}

/// Returns the error for an invalid endpoint `value`, where `expected` describes a valid endpoint.
fn invalid<T>(value: &str, expected: &str) -> Result<T, InvalidEndpoint> {
    Err(InvalidEndpoint { value: value.to_owned(), expected: expected.to_owned() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoint_parser_accepts_a_socket_path_with_or_without_the_unix_scheme_and_up_to_107_bytes() {
        for value in
            ["unix:///run/a.sock", "unix:/run/a.sock", "/run/a.sock", "unix:////run//a.sock"]
        {
            assert_eq!(value.parse::<Endpoint>().unwrap().to_string(), "unix:///run/a.sock");
        }
        let longest = format!("/{}", "x".repeat(106));
        assert_eq!(Endpoint::from_path(&longest).unwrap().path(), Path::new(&longest));
    }

    #[test]
    fn parsing_an_invalid_endpoint_fails_with_a_message_that_describes_the_correct_syntax() {
        let too_long = format!("/{}", "x".repeat(107));
        for (value, expected) in [
            ("", "an absolute path, such as unix:///run/csi/csi.sock"),
            ("a.sock", "an absolute path, such as unix:///run/csi/csi.sock"),
            ("unix:a.sock", "an absolute path, such as unix:///run/csi/csi.sock"),
            ("unix://", "an absolute path, such as unix:///run/csi/csi.sock"),
            ("unix://run/a.sock", "three slashes, as in unix:///run/a.sock"),
            ("tcp://127.0.0.1:80", "a Unix socket, such as unix:///run/csi/csi.sock"),
            ("/run/a.sock\n", "no control characters, and no space at the end"),
            ("/run/csi/", "the path of a socket, not of a directory"),
            (&too_long, "a path of at most 107 bytes, got 108"),
        ] {
            let error = value.parse::<Endpoint>().unwrap_err();
            assert_eq!(
                error.to_string(),
                format!("invalid endpoint {value:?}: expected {expected}")
            );
        }
    }
}
