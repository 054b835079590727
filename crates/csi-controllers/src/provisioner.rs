//! Creates and deletes volumes, and publishes the free capacity: the job of external-provisioner.

mod capacity;
mod claims;
mod deletion;

use std::io;

use crate::Options;
use crate::runtime::context::Context;
use crate::runtime::watch::Watches;

/// In the directory of the provisioner. Nobody else may write there.
const UNFINISHED_VOLUMES: &str = "unfinished-volumes";

pub(crate) fn start(context: &Context, watches: &mut Watches, options: &Options) -> io::Result<()> {
    let dir = options.state_dir.as_ref().map(|dir| dir.join(UNFINISHED_VOLUMES));
    claims::start(context, watches, dir)?;
    deletion::start(context, watches);
    capacity::start(context, watches, options.pod());
    Ok(())
}
