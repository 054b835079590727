//! Expands volumes and changes their attributes: the job of external-resizer.

mod bound_pvcs;
mod expansion;
mod modification;

use std::time::Duration;

use crate::runtime::context::Context;
use crate::runtime::shared_watches::Watches;

pub(crate) fn start(context: &Context, watches: &mut Watches) {
    let limited = |limit: Option<Duration>| {
        let plugin = limit.map_or(context.plugin.clone(), |it| context.plugin.with_time_limit(it));
        Context { plugin, ..context.clone() }
    };
    expansion::start(&limited(context.config.resize_timeout), watches);
    modification::start(&limited(context.config.modify_timeout), watches);
}
