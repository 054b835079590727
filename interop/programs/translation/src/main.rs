//! Runs our translation of in-tree volumes for `interop/local/test_migration.py`.
//!
//! Each line of standard input is a request in JSON, and each line of the output is a response.

// `volumes` is a symlink to the directory in csi-controllers, so that the module can stay private.
mod volumes {
    pub(crate) mod migration;
}

use anyhow::{Context, Result, bail};
use serde_json::{Value, from_value, json};
use volumes::migration::InTreePlugin;

fn main() -> Result<()> {
    for line in std::io::stdin().lines() {
        let (call, driver, input): (String, String, Value) = serde_json::from_str(&line?)?;
        println!("{}", answer(&call, InTreePlugin::from_driver_name(&driver), input)?);
    }
    Ok(())
}

fn answer(call: &str, kind: Option<InTreePlugin>, input: Value) -> Result<Value> {
    let known = || kind.context("unknown driver");
    Ok(match call {
        "plugin" => {
            let kinds = [kind, InTreePlugin::from_pv_spec(&from_value(input)?)];
            json!({"Ok": kinds.map(|kind| kind.map_or("", InTreePlugin::plugin_name))})
        }
        "class_to_csi" => json!(known()?.storage_class_to_csi(from_value(input)?)),
        "volume_to_csi" => json!(known()?.pv_to_csi(from_value(input)?)),
        "volume_from_csi" => json!(known()?.pv_from_csi(from_value(input)?)),
        "repair_handle" => {
            let [handle, node_id]: [String; 2] = from_value(input)?;
            json!(known()?.repair_handle(&handle, &node_id))
        }
        _ => bail!("unknown call {call:?}"),
    })
}
