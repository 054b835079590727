//! Checks that a request has its required fields, and finds the volumes that a request names.

use csi_proto::csi::v1::volume_content_source::Type as Source;
use csi_proto::csi::v1::{CapacityRange, VolumeCapability, VolumeContentSource, volume_capability};
use tonic::Status;

/// A field of a CSI request that can be required, or that can name a volume or snapshot to lock.
pub(super) trait RequestField: Sync {
    /// Returns why the value of this required field is invalid, such as `is missing`, or `None` if
    /// the value is valid.
    fn problem(&self) -> Option<&'static str>;

    /// Returns the name or ID of the volume or snapshot that this field refers to.
    fn lock_key(&self) -> Option<&str> {
        None
    }
}

impl RequestField for String {
    fn problem(&self) -> Option<&'static str> {
        self.is_empty().then_some("is missing")
    }

    fn lock_key(&self) -> Option<&str> {
        Some(self)
    }
}

impl RequestField for VolumeCapability {
    fn problem(&self) -> Option<&'static str> {
        if self.access_type.is_none() {
            return Some("has no access type");
        }
        let mode = self.access_mode.unwrap_or_default().mode();
        if mode == volume_capability::access_mode::Mode::Unknown {
            return Some("has no access mode");
        }
        None
    }
}

impl RequestField for Option<VolumeCapability> {
    fn problem(&self) -> Option<&'static str> {
        match self {
            Some(capability) => capability.problem(),
            None => Some("is missing"),
        }
    }
}

impl RequestField for Vec<VolumeCapability> {
    fn problem(&self) -> Option<&'static str> {
        if self.is_empty() {
            Some("is missing")
        } else {
            self.iter().find_map(RequestField::problem)
        }
    }
}

impl RequestField for Option<CapacityRange> {
    fn problem(&self) -> Option<&'static str> {
        self.is_none().then_some("is missing")
    }
}

impl RequestField for Option<VolumeContentSource> {
    fn problem(&self) -> Option<&'static str> {
        None
    }

    fn lock_key(&self) -> Option<&str> {
        let content_source = self.as_ref()?;
        match content_source.r#type.as_ref()? {
            Source::Snapshot(source) => Some(&source.snapshot_id),
            Source::Volume(source) => Some(&source.volume_id),
        }
    }
}

/// Returns INVALID_ARGUMENT for the first required field that is missing or incomplete. Each entry
/// of `fields` is the name and the value of a field.
pub(super) fn check_required_fields(fields: &[(&str, &dyn RequestField)]) -> Result<(), Status> {
    for (name, field) in fields {
        if let Some(problem) = field.problem() {
            return Err(Status::invalid_argument(format!("{name} {problem}")));
        }
    }
    Ok(())
}
