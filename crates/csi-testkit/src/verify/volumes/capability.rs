//! The capabilities that a run tries to prove, which means to see them work with real volumes. Each
//! capability is one row of the report's table.

use std::fmt;

use csi_identity::{ControllerCapability, NodeCapability};
use csi_proto::csi::v1::plugin_capability::service::Type as Service;

/// A feature of a driver that the volume tests try to confirm with real volumes. The driver either
/// declares the feature as a CSI capability, or shows it by accepting a request, as with raw block
/// volumes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Capability {
    Service(Service),
    OnlineExpansion,
    Controller(ControllerCapability),
    Node(NodeCapability),
    RawBlock,
    Inline,
    MountOptions,
}

impl From<ControllerCapability> for Capability {
    fn from(capability: ControllerCapability) -> Self {
        Self::Controller(capability)
    }
}

impl From<NodeCapability> for Capability {
    fn from(capability: NodeCapability) -> Self {
        Self::Node(capability)
    }
}

impl fmt::Display for Capability {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Service(service) => write!(f, "Plugin {}", service.as_str_name()),
            Self::OnlineExpansion => write!(f, "Plugin ONLINE expansion"),
            Self::Controller(rpc) => write!(f, "Controller {}", rpc.as_str_name()),
            Self::Node(rpc) => write!(f, "Node {}", rpc.as_str_name()),
            Self::RawBlock => write!(f, "raw block volumes"),
            Self::MountOptions => write!(f, "mount options"),
            Self::Inline => write!(f, "inline volumes"),
        }
    }
}
