//! Accepts HTTP connections in a way that keeps other clients from blocking the kubelet's probes.
//!
//! The server never stops accepting. At the connection limit, each new connection evicts an
//! existing connection of the client that has the most connections. An idle connection is evicted
//! before a busy connection, and an old connection before a new connection.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::net::{TcpListener, TcpStream, lookup_host};
use tokio::task::{AbortHandle, JoinSet, yield_now};
use tokio::time::{Instant, sleep};

/// The maximum number of open HTTP connections on one port.
const MAX_CONNECTIONS: usize = 256;

/// The length of the kernel's queue of connections that wait to be accepted. The queue is long,
/// because the kernel drops further connections, and their clients retry only after a second.
const BACKLOG: i32 = 4096;

/// The time after `accept` during which an HTTP connection does not count as idle, because its
/// first request may still be on its way. A full server closes idle connections first.
const MIN_IDLE_AGE: Duration = Duration::from_millis(100);

/// A shared flag that is set while the server handles a request on a connection.
#[derive(Clone, Debug, Default)]
pub(super) struct BusyFlag(Arc<AtomicBool>);

impl BusyFlag {
    pub(super) fn set_busy(&self, is_busy: bool) {
        self.0.store(is_busy, Ordering::Relaxed);
    }

    fn is_busy(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

/// An open HTTP connection, with the data that decides which connection to close when the server is
/// full.
struct OpenConnection {
    /// The client's IP address, as a number that is quick to compare.
    client_ip: u128,
    accepted_at: Instant,
    busy_flag: BusyFlag,
    /// The task that serves the connection. Aborting the task closes the connection.
    task: AbortHandle,
}

/// Opens a TCP listener on `host:port`, as the upstream sidecars and other Go programs do: an empty
/// host or `0.0.0.0` accepts both IPv4 and IPv6, and a name stands for its first IPv4 address.
pub(crate) async fn bind(address: &str) -> io::Result<TcpListener> {
    let wildcard_port = address.strip_prefix(':').or(address.strip_prefix("0.0.0.0:"));
    let listener = match wildcard_port {
        Some(port) => bind_all_interfaces(port).await?,
        None => {
            let addresses = lookup_host(without_brackets_around_ipv4(address)).await?;
            TcpListener::bind(preferred_address(addresses)?).await?
        }
    };
    rustix::net::listen(&listener, BACKLOG)?;
    Ok(listener)
}

/// Returns the first IPv4 address, or the first IPv6 address if the list has no IPv4 address.
fn preferred_address(addresses: impl IntoIterator<Item = SocketAddr>) -> io::Result<SocketAddr> {
    let address = addresses.into_iter().min_by_key(SocketAddr::is_ipv6);
    address.ok_or_else(|| io::Error::other("the name has no address"))
}

/// Opens a TCP listener on all interfaces, for IPv4 and, if available, for IPv6.
async fn bind_all_interfaces(port: &str) -> io::Result<TcpListener> {
    match TcpListener::bind(format!("[::]:{port}")).await {
        // The system may have no IPv6.
        Err(error) if error.kind() != io::ErrorKind::AddrInUse => {
            TcpListener::bind(format!("0.0.0.0:{port}")).await
        }
        result => result,
    }
}

/// Accepts connections forever, and runs `serve` in a new task for each connection. The connections
/// close when the future is dropped.
pub(super) async fn accept_connections<F: Future<Output = ()> + Send + 'static>(
    listener: TcpListener,
    serve: impl Fn(TcpStream, BusyFlag) -> F,
) -> ! {
    let mut tasks = JoinSet::new();
    let mut connections = Vec::<OpenConnection>::new();
    loop {
        let accept_result = listener.accept().await;
        // Forget the connections that have closed.
        while tasks.try_join_next().is_some() {}
        connections.retain(|connection| !connection.task.is_finished());

        // An error may mean that the process has no file descriptor left.
        let is_full = connections.len() >= MAX_CONNECTIONS || accept_result.is_err();
        let mut has_evicted = false;
        if is_full && let Some(index) = connection_to_evict(&connections) {
            connections.remove(index).task.abort();
            has_evicted = true;
            // Yield, so that the evicted connection closes and the others read their requests.
            yield_now().await;
        }

        match accept_result {
            Ok((stream, client_address)) => {
                let busy_flag = BusyFlag::default();
                let task = tasks.spawn(serve(stream, busy_flag.clone()));
                let accepted_at = Instant::now();
                let client_ip = match client_address.ip() {
                    IpAddr::V4(address) => address.to_bits().into(),
                    IpAddr::V6(address) => address.to_bits(),
                };
                connections.push(OpenConnection { client_ip, accepted_at, busy_flag, task });
            }
            // The eviction has freed a file descriptor, so the next attempt needs no delay.
            Err(_) if has_evicted => {}
            Err(error) => {
                tracing::warn!(%error, "accept failed, retrying");
                sleep(Duration::from_secs(1)).await;
            }
        }
    }
}

/// Returns the index of the connection to close when the server is full. `connections` must be
/// sorted from oldest to newest.
///
/// The result is the oldest idle connection of the client with the most connections, or the oldest
/// connection of that client if the client has no idle connection.
fn connection_to_evict(connections: &[OpenConnection]) -> Option<usize> {
    let mut connections_per_client = BTreeMap::<u128, usize>::new();
    for connection in connections {
        *connections_per_client.entry(connection.client_ip).or_default() += 1;
    }
    let idle_cutoff = Instant::now().checked_sub(MIN_IDLE_AGE);
    let eviction_priority = |index: &usize| {
        let connection = &connections[*index];
        let is_old_enough = idle_cutoff.is_some_and(|cutoff| connection.accepted_at < cutoff);
        let is_idle = is_old_enough && !connection.busy_flag.is_busy();
        (connections_per_client[&connection.client_ip], is_idle)
    };
    // `max_by_key` returns the last of equal elements, so the reversed order selects the oldest.
    (0..connections.len()).rev().max_by_key(eviction_priority)
}

/// Turns `[10.0.0.1]:9808` into `10.0.0.1:9808`, and leaves other addresses unchanged. Helm charts
/// write `[$(POD_IP)]:9808` for both IPv4 and IPv6, because Go accepts that form.
fn without_brackets_around_ipv4(address: &str) -> String {
    match address.strip_prefix('[').and_then(|rest| rest.split_once("]:")) {
        Some((host, port)) if !host.contains(':') => format!("{host}:{port}"),
        _ => address.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_full_http_server_closes_the_oldest_idle_connection_of_the_client_with_most_connections()
     {
        // Each word is one connection, and the oldest connection comes first. The digit is the
        // client. The letter says whether the connection is busy, idle or new.
        for (states, expected) in
            [("1i 1i 1i", 0), ("1b 1i 1i", 1), ("1b 1b 1n", 0), ("1i 2b 2b", 1), ("1b 2i 3i 4n", 1)]
        {
            let connection = |state: &str| {
                let age = if state.ends_with('n') { Duration::ZERO } else { 2 * MIN_IDLE_AGE };
                OpenConnection {
                    client_ip: state.as_bytes()[0].into(),
                    accepted_at: Instant::now() - age,
                    busy_flag: BusyFlag(Arc::new(state.ends_with('b').into())),
                    task: tokio::spawn(async {}).abort_handle(),
                }
            };
            let connections = Vec::from_iter(states.split(' ').map(connection));
            assert_eq!(connection_to_evict(&connections), Some(expected), "{states}");
        }
    }

    #[test]
    fn http_server_listens_on_the_first_ipv4_address_of_a_name() {
        for (addresses, expected) in
            [("[::1]:1 127.0.0.1:1 127.0.0.2:1", "127.0.0.1:1"), ("[::1]:1 [::2]:1", "[::1]:1")]
        {
            let addresses = addresses.split(' ').map(|address| address.parse().unwrap());
            assert_eq!(preferred_address(addresses).unwrap().to_string(), expected);
        }
    }

    #[tokio::test]
    async fn http_server_can_listen_on_an_ipv4_address_that_is_written_in_brackets() {
        let listener = bind("[127.0.0.1]:0").await.unwrap();
        assert_eq!(listener.local_addr().unwrap().ip().to_string(), "127.0.0.1");
        assert_eq!(without_brackets_around_ipv4("[::1]:9808"), "[::1]:9808");
    }
}
