//! Tells apart the processes that have the same `holderIdentity` in a Lease.
//!
//! As in the upstream sidecars, `holderIdentity` is the host name, because other containers compare
//! it with their own. Pods with `hostNetwork` can share a host name, so an annotation has the unique
//! *process identity*.
//!
//! The annotation repeats the Lease's holder and renewal time, and is valid only while both match.
//! The reason is that an upstream sidecar keeps the annotation when it takes the Lease.

use k8s_openapi::jiff::Timestamp;

/// The Lease annotation that names the process which has last renewed the Lease.
pub(crate) const RENEWED_BY_ANNOTATION: &str = "csi-identity/renewed-by";

/// Returns the value of [`RENEWED_BY_ANNOTATION`] for one renewal.
pub(crate) fn renewed_by_value(
    process_identity: &str,
    holder_identity: &str,
    renew_time: Timestamp,
) -> String {
    format!("{process_identity} on {holder_identity} at {renew_time}")
}

/// Returns the process identity of a Lease's holder. Returns `holder_identity` itself if the Lease
/// is free, or if the annotation `renewed_by` does not describe the latest renewal.
pub(crate) fn holding_process<'a>(
    holder_identity: &'a str,
    renew_time: Option<Timestamp>,
    renewed_by: Option<&'a String>,
) -> &'a str {
    if let Some(renew_time) = renew_time
        && let Some(renewed_by) = renewed_by
        && let Some(process_identity) =
            renewed_by.strip_suffix(&renewed_by_value("", holder_identity, renew_time))
    {
        return process_identity;
    }
    holder_identity
}
