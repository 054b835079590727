//! Answers the requests of `interop/local/test_migration.py` with our translation of in-tree volumes, one JSON value per line.

// A link to the folder in csi-controllers, so that the module need not be public.
mod volumes {
    pub(crate) mod migration;
}

use anyhow::{Context, Result, bail};
use serde_json::{Value, from_value, json};
use volumes::migration::InTree;

fn main() -> Result<()> {
    for line in std::io::stdin().lines() {
        let (call, driver, input): (String, String, Value) = serde_json::from_str(&line?)?;
        println!("{}", answer(&call, InTree::of_driver(&driver), input)?);
    }
    Ok(())
}

fn answer(call: &str, kind: Option<InTree>, input: Value) -> Result<Value> {
    let known = || kind.context("unknown driver");
    Ok(match call {
        "plugin" => {
            let kinds = [kind, InTree::of_volume(&from_value(input)?)];
            json!({"Ok": kinds.map(|kind| kind.map_or("", InTree::plugin))})
        }
        "class_to_csi" => json!(known()?.class_to_csi(from_value(input)?)),
        "volume_to_csi" => json!(known()?.volume_to_csi(from_value(input)?)),
        "volume_from_csi" => json!(known()?.volume_from_csi(from_value(input)?)),
        "repair_handle" => {
            let [handle, node_id]: [String; 2] = from_value(input)?;
            json!(known()?.repair_handle(&handle, &node_id))
        }
        _ => bail!("unknown call {call:?}"),
    })
}
