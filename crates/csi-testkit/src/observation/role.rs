//! Decides which services are called on a socket of a driver.
//!
//! A node plugin may register a Controller service that it has never initialized, and crash at the
//! first call. A controller may do the same with its Node service. The Identity responses cannot
//! reveal this, because all instances of a driver declare the same services.

/// The part of a driver that listens on a socket. It selects the services that
/// [`observe_role`](super::observe_role) calls in addition to Identity.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// Nothing is known about the socket, so only the Identity service is called.
    Unknown,
    /// The socket that the kubelet calls, with the Node service.
    Node,
    /// The socket that the controller sidecars call, with the services Controller, GroupController
    /// and SnapshotMetadata.
    Controller,
    /// The socket has the roles [`Node`](Self::Node) and [`Controller`](Self::Controller).
    Both,
}

/// The services that may be called on a driver.
#[derive(Clone, Copy)]
pub(super) struct CallScope {
    pub(super) role: Role,
    /// Whether GroupController and SnapshotMetadata are called even if the driver does not declare
    /// them, which Kubernetes has no reason to do.
    pub(super) has_undeclared: bool,
}

impl CallScope {
    pub(super) fn has_node(self) -> bool {
        matches!(self.role, Role::Node | Role::Both)
    }

    pub(super) fn has_controller(self) -> bool {
        matches!(self.role, Role::Controller | Role::Both)
    }

    /// Returns the scope that remains for the main socket if the controller has its own socket.
    pub(super) fn without_controller(self) -> Self {
        Self { role: if self.has_node() { Role::Node } else { Role::Unknown }, ..self }
    }
}
