//! Takes the place of `controllers.rs` in a program without a Kubernetes client.

use std::convert::Infallible;
use std::time::Duration;

use csi_identity::{AgentOptions, Endpoint, Monitor};

#[derive(Debug, Default, clap::Args)]
#[command(about = None, long_about = None)]
pub(crate) struct Controllers {}

impl Controllers {
    pub(crate) fn is_idle(&self) -> bool {
        true
    }

    pub(crate) fn set_timeout(&mut self, _: Duration) {}

    pub(crate) async fn start(
        self,
        _: Endpoint,
        _: AgentOptions,
        _: Monitor,
    ) -> Result<Self, Infallible> {
        Ok(self)
    }

    pub(crate) async fn stop(self) {}
}
