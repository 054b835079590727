//! Keeps the identity annotation on the CSINode up to date, and removes the annotation at shutdown.
//!
//! The *identity* is the driver's version, capabilities and health. The annotation is written when
//! the identity changes, and when the CSINode is created again. While nothing changes, the process
//! keeps one watch open and writes nothing. A failed request causes one warning, and is retried
//! with a backoff of up to 15 s.

use std::time::Duration;

use futures_util::StreamExt;
use kube::ResourceExt;
use kube::api::DynamicObject;
use serde_json::json;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::annotation::{IDENTITY_ANNOTATION_PREFIX, Identity};
use super::node_object::{NodeObjectClient, RetryBackoff};
use super::observer::ObservedIdentity;
use super::write_schedule::WriteSchedule;
use crate::api::error::ReconcileError;

/// The timeout for removing the driver's annotation from the CSINode at shutdown. The timeout is
/// short, because the process waits for the removal before it exits.
const REMOVE_TIMEOUT: Duration = Duration::from_secs(1);

/// Writes the driver's version, capabilities and health to an annotation on the CSINode.
pub(super) struct IdentityPublisher {
    csi_node: NodeObjectClient,
    /// The driver's name, version, capabilities and health to publish on the CSINode, or `None`
    /// until the driver has responded.
    observed: watch::Receiver<Option<ObservedIdentity>>,
    /// The driver's name, which is part of the key of its CSINode annotation. The name is empty
    /// until the driver has responded.
    driver: String,
    schedule: WriteSchedule,
    /// The value of the driver's CSINode annotation that this process last tried to write. It is
    /// kept even if the write seemed to fail, because the API server can store a value although no
    /// response arrives.
    last_sent: Option<String>,
    retry: RetryBackoff,
}

impl IdentityPublisher {
    pub(super) fn new(
        csi_node: NodeObjectClient,
        observed: watch::Receiver<Option<ObservedIdentity>>,
    ) -> Self {
        let schedule = WriteSchedule::new(Instant::now());
        let retry = RetryBackoff::new("publish the identity");
        Self { csi_node, observed, driver: String::new(), schedule, last_sent: None, retry }
    }

    /// Keeps the driver's annotation on the CSINode up to date forever. If the driver's name
    /// changes, removes the annotation for the old name.
    pub(super) async fn run(&mut self) -> ! {
        loop {
            let observed = self.observed.wait_for(Option::is_some).await.ok();
            let driver = observed.and_then(|observed| Some(observed.as_ref()?.driver.clone()));
            if let Some(driver) = driver
                && driver != self.driver
            {
                self.remove_annotation().await;
                self.driver = driver;
            }
            let result = self.publish_until_watch_ends().await;
            self.retry.wait(result).await;
        }
    }

    /// Removes the driver's annotation from the CSINode, unless another driver process has
    /// overwritten the annotation.
    pub(super) async fn remove_annotation(&mut self) {
        let Some(last_sent) = self.last_sent.take() else { return };
        let attempts = async {
            loop {
                match self.try_remove_annotation(&last_sent).await {
                    // A conflict is likely, because the kubelet removes the driver from the same
                    // CSINode at the same time.
                    Err(ReconcileError::Conflict) => {}
                    result => return result.map_err(|error| error.to_string()),
                }
            }
        };
        let result = timeout(REMOVE_TIMEOUT, attempts).await;
        if let Err(error) = result.unwrap_or_else(|_| Err("no response in time".to_owned())) {
            tracing::info!("cannot remove the identity from the CSINode: {error}");
        }
    }

    /// Makes one attempt to remove the driver's annotation from the CSINode. Does nothing if
    /// another process has written the annotation's current value.
    async fn try_remove_annotation(&self, last_sent: &str) -> Result<(), ReconcileError> {
        let Some(object) = self.csi_node.get().await? else { return Ok(()) };
        let stored = object.annotations().get(&self.annotation_key());
        let is_own_value =
            stored.is_some_and(|stored| stored == last_sent || self.schedule.has_written(stored));
        if !is_own_value {
            return Ok(());
        }
        let version = object.resource_version();
        let metadata =
            json!({"resourceVersion": version, "annotations": {self.annotation_key(): null}});
        self.csi_node.patch(json!({"metadata": metadata})).await
    }

    /// Watches the CSINode, and writes the driver's annotation whenever the annotation is outdated
    /// and the rate limit allows a write. Returns when the watch ends or the driver's name changes.
    async fn publish_until_watch_ends(&mut self) -> Result<(), ReconcileError> {
        let mut changes = self.csi_node.watch().await?;
        loop {
            let observed = self.observed.borrow_and_update().clone();
            let Some(ObservedIdentity { identity, .. }) =
                observed.filter(|observed| observed.driver == self.driver)
            else {
                return Ok(());
            };
            let delay = self.schedule.delay(&identity, Instant::now());
            tokio::select! {
                biased;
                change = changes.next() => {
                    let Some(csi_node) = change.transpose()? else { return Ok(()) };
                    self.on_csi_node(csi_node.as_ref(), &identity);
                }
                () = sleep(delay.unwrap_or_default()), if delay.is_some() => {
                    self.write_annotation(identity).await?;
                }
                Ok(()) = self.observed.changed() => {}
            }
        }
    }

    /// Handles a watch event of the CSINode: records the current value of the driver's annotation,
    /// which decides whether a write is needed. `csi_node` is `None` if the CSINode does not exist.
    fn on_csi_node(&mut self, csi_node: Option<&DynamicObject>, identity: &Identity) {
        let Some(csi_node) = csi_node else {
            self.schedule.on_missing_object();
            if self.last_sent.is_none() {
                self.retry.warn_missing_object("CSINode", &self.csi_node.name);
            }
            return;
        };
        let stored = csi_node.annotations().get(&self.annotation_key());
        self.schedule.on_object(stored.map(String::as_str), Instant::now());
        if stored == Some(&identity.to_string()) {
            self.retry.on_success();
        }
    }

    /// Writes the driver's state to its annotation on the CSINode, and counts the write for the
    /// rate limit.
    async fn write_annotation(&mut self, identity: Identity) -> Result<(), ReconcileError> {
        self.last_sent = Some(identity.to_string());
        self.csi_node
            .patch(json!({"metadata": {"annotations": {self.annotation_key(): self.last_sent}}}))
            .await?;
        tracing::info!(
            driver = self.driver,
            version = identity.version,
            readiness = identity.readiness.state,
            registration = identity.registration.as_ref().map(|registration| &registration.state),
            "identity published"
        );
        self.schedule.on_written(identity, Instant::now());
        Ok(())
    }

    fn annotation_key(&self) -> String {
        format!("{IDENTITY_ANNOTATION_PREFIX}{}", self.driver)
    }
}
