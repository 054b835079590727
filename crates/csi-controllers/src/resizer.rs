//! Expands volumes and changes their attributes: the job of external-resizer.

mod bound;
mod expansion;
mod modification;

use crate::runtime::context::Context;
use crate::runtime::watch::Watches;

pub(crate) fn start(context: &Context, watches: &mut Watches) {
    expansion::start(context, watches);
    modification::start(context, watches);
}
