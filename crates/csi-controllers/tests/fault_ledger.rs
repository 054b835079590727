//! Fails a test whose injected fault has never fired, because such a test proves nothing.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::thread;

use parking_lot::Mutex;

/// The names of the faults that a test has injected into one fake, and that have not fired yet.
///
/// Dropping the ledger panics if a fault has not fired. Dropping a clone checks nothing, because
/// the clones belong to the fake's tasks, which can end at any time.
#[derive(Default)]
pub(crate) struct FaultLedger {
    unfired: Arc<Mutex<BTreeSet<String>>>,
    is_clone: bool,
}

impl FaultLedger {
    pub(crate) fn expect(&self, fault: &str) {
        self.unfired.lock().insert(fault.to_owned());
    }

    pub(crate) fn record(&self, fault: &str) {
        self.unfired.lock().remove(fault);
    }
}

impl Clone for FaultLedger {
    fn clone(&self) -> Self {
        Self { unfired: Arc::clone(&self.unfired), is_clone: true }
    }
}

impl Drop for FaultLedger {
    fn drop(&mut self) {
        if !self.is_clone && !thread::panicking() {
            let unfired = self.unfired.lock();
            assert!(unfired.is_empty(), "these injected faults have never fired: {unfired:?}");
        }
    }
}
