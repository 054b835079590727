//! Asks a present driver again for its capabilities, on behalf of all objects that have a [`Doubt`].
//!
//! A new doubt causes a question as soon as [`MIN_QUESTION_INTERVAL`] allows, and the question is
//! repeated while any doubt exists. The driver stays present meanwhile, and no worker waits.
//!
//! An answer can only add capabilities, because a driver may omit one only while its backend is
//! down. So answers that alternate restart the controllers at most once for each capability.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::FutureExt;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep_until};

use super::doubts::{Answers, Doubt, Evidence};
use super::{DriverWatch, wait_for_change};
use crate::api::error::ReconcileError;
use crate::config::resolved::ResolvedConfig;
use crate::runtime::driver_client::DriverClient;
use crate::volumes::driver_info::DriverInfo;

/// The shortest pause between two questions for the driver's description.
const MIN_QUESTION_INTERVAL: Duration = Duration::from_secs(5);
/// The pause between two questions while only old doubts exist.
const POLL_INTERVAL: Duration = Duration::from_secs(15);

/// The state that the controllers share with the task that asks the driver.
#[derive(Default)]
pub(super) struct Questions {
    pub(super) answers: watch::Sender<Answers>,
    /// Notified when an object waits for an answer.
    is_wanted: Notify,
    /// The token of which each doubt that needs [`Evidence::NewAnswer`] has a clone.
    new_answer_token: Arc<()>,
    /// The token of which each doubt that needs [`Evidence::LastingAbsence`] has a clone.
    lasting_absence_token: Arc<()>,
    /// Whether an object has ever needed NodeGetCapabilities.
    includes_node: AtomicBool,
}

impl DriverWatch {
    pub(crate) fn new_doubt(&self, evidence: Evidence) -> Doubt {
        let Questions { answers, new_answer_token, lasting_absence_token, includes_node, .. } =
            &*self.questions;
        includes_node.fetch_or(evidence == Evidence::NodeAnswer, Ordering::Relaxed);
        let token = match evidence {
            Evidence::NewAnswer => Some(new_answer_token),
            Evidence::LastingAbsence => Some(lasting_absence_token),
            Evidence::NodeAnswer => None,
        };
        Doubt {
            evidence,
            raised_at: Instant::now(),
            earlier_questions: answers.borrow().question_count,
            _token: token.cloned(),
        }
    }

    /// Returns whether the driver's answers have given the evidence that a doubt needs.
    pub(crate) fn is_settled(&self, doubt: &Doubt) -> bool {
        self.questions.answers.borrow().settle(doubt)
    }

    /// Causes a question soon, for a doubt that is not settled.
    pub(crate) fn request_answer(&self) {
        self.questions.is_wanted.notify_one();
    }

    /// Waits until there is an answer that this handle has not seen.
    pub(crate) async fn wait_for_answer(&mut self) {
        wait_for_change(&mut self.answers).await;
    }

    /// Returns whether the driver has NodeExpandVolume, or `None` before [`Evidence::NodeAnswer`].
    pub(crate) fn node_expansion(&self) -> Option<Result<bool, String>> {
        self.questions.answers.borrow().node_expansion.clone()
    }

    /// Runs `description`, and records its result for the doubts. `has_passed_probe` says whether the
    /// driver is known to be ready if it answers, as far as the gate does not decide that.
    pub(super) async fn ask(
        &self,
        description: impl Future<Output = Result<DriverInfo, ReconcileError>>,
        has_passed_probe: bool,
    ) -> Result<DriverInfo, ReconcileError> {
        let answers = &self.questions.answers;
        answers.send_modify(|answers| answers.question_count += 1);
        let was_ready = self.check_ready().is_ok();
        let result = description.await;
        if result.is_ok() && was_ready && self.check_ready().is_ok() {
            answers.send_modify(|answers| answers.record_answer(Instant::now(), has_passed_probe));
        } else {
            answers.send_modify(Answers::record_interruption);
        }
        result
    }

    /// Asks the driver whenever objects have doubts, and publishes the capabilities that it gains.
    /// Call this right after the driver has described itself as `known`.
    pub(super) async fn keep_asking(
        &self,
        driver_client: &DriverClient,
        config: &ResolvedConfig,
        mut known: Arc<DriverInfo>,
        driver_sender: &watch::Sender<Option<Arc<DriverInfo>>>,
        recovery_sender: &watch::Sender<()>,
    ) -> ! {
        let is_held = |token| Arc::strong_count(token) > 1;
        let needs_ready_driver = || is_held(&self.questions.lasting_absence_token);
        let has_doubts = || is_held(&self.questions.new_answer_token) || needs_ready_driver();
        let mut described_at = Instant::now();
        loop {
            tokio::select! {
                () = self.questions.is_wanted.notified() => {}
                () = sleep_until(described_at + POLL_INTERVAL), if has_doubts() => {}
            }
            if !has_doubts() {
                self.ask_for_node_expansion(driver_client, recovery_sender).await;
                continue;
            }
            sleep_until(described_at + MIN_QUESTION_INTERVAL).await;
            // This question also serves the requests that have arrived during the pause.
            self.questions.is_wanted.notified().now_or_never();
            self.ask_for_node_expansion(driver_client, recovery_sender).await;
            // Without the gate, only a skipped detach waits for a ready driver.
            let has_gate = *self.gate_on_readiness.borrow();
            let has_passed_probe =
                has_gate || (needs_ready_driver() && driver_client.check_probe().await.is_ok());
            match self.ask(driver_client.describe_driver(config, false), has_passed_probe).await {
                Ok(answer) => {
                    if let Some(driver) = with_gained_capabilities(&known, answer) {
                        known = Arc::new(driver);
                        driver_sender.send_replace(Some(Arc::clone(&known)));
                    }
                }
                Err(error) => tracing::info!("cannot check the driver's capabilities: {error}"),
            }
            described_at = Instant::now();
        }
    }

    /// Calls NodeGetCapabilities if an object has needed it, until the driver has NodeExpandVolume.
    async fn ask_for_node_expansion(
        &self,
        driver_client: &DriverClient,
        recovery_sender: &watch::Sender<()>,
    ) {
        let previous = self.node_expansion();
        if !self.questions.includes_node.load(Ordering::Relaxed) || previous == Some(Ok(true)) {
            return;
        }
        let result = driver_client.has_node_expansion().await.map_err(|error| error.to_string());
        // The refused expansions are in their backoff.
        if previous.is_some() && result == Ok(true) {
            recovery_sender.send_replace(());
        }
        self.questions.answers.send_modify(|answers| answers.node_expansion = Some(result));
    }
}

/// Returns `answer` with all capabilities of `known`, or `None` if `answer` has no new capability.
fn with_gained_capabilities(known: &DriverInfo, mut answer: DriverInfo) -> Option<DriverInfo> {
    answer.capabilities.extend(&known.capabilities);
    answer.capabilities.sort();
    answer.capabilities.dedup();
    answer.has_group_snapshots |= known.has_group_snapshots;
    let has_gained = answer.has_group_snapshots != known.has_group_snapshots
        || answer.capabilities.iter().any(|capability| !known.has_capability(*capability));
    has_gained.then_some(answer)
}
