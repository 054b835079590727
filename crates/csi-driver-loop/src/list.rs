//! `csi-driver-loop list`: the images of a node, next to what the cluster knows. It changes nothing.

use std::collections::HashMap;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::Context;
use clap::{Parser, ValueEnum};
use csi_controllers::{Known, find_cluster, inventory, log_in};
use csi_identity::Endpoint;
use serde::Serialize;
use tonic::Status;

use crate::file_system::FileSystem;
use crate::id::{DEFAULT, Id};
use crate::images::Images;
use crate::loop_device::Devices;
use crate::notes::Notes;
use crate::pool::Named;
use crate::store::{SNAPSHOTS, VOLUMES};
use crate::system::within;

const TIME_LIMIT: Duration = Duration::from_secs(30);

/// List the volumes and snapshots of this node, and which of them the cluster no longer knows
///
/// In the driver's container it needs no options. It changes nothing.
#[derive(Parser)]
#[command(name = "list", after_help = "Exits with 1 if a pool or the cluster cannot be read.")]
pub(crate) struct List {
    /// Socket of the driver whose pools are listed
    #[arg(long, env = "CSI_ENDPOINT", default_value = "unix:///csi/csi.sock")]
    endpoint: Endpoint,
    /// List this directory as the default pool, instead of the driver's pools
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// List this pool, instead of the driver's pools; can be repeated
    #[arg(long, value_name = "NAME=DIR")]
    pool: Vec<Named>,
    /// Name of this node; by default that of the driver
    #[arg(long, env = "NODE_ID", value_name = "ID")]
    node_id: Option<String>,
    /// How to reach the API server; by default as kubectl does, or with the pod's service account
    #[arg(long, value_name = "FILE")]
    kubeconfig: Option<PathBuf>,
    /// Format of the result
    #[arg(short, long, value_name = "FORMAT", default_value = "text")]
    output: Format,
}

#[derive(Clone, Copy, ValueEnum)]
enum Format {
    Text,
    Json,
}

#[derive(Serialize)]
struct Row {
    id: String,
    pool: String,
    /// `volume` or `snapshot`
    kind: &'static str,
    file: String,
    size: u64,
    allocated: u64,
    /// None if the loop devices cannot be read.
    in_use: Option<bool>,
    damaged: bool,
    /// None for a raw block volume, and if the image is damaged.
    fs: Option<FileSystem>,
    thin: bool,
    /// Seconds since 1970. None if the image is damaged.
    created: Option<u64>,
    /// The ID of the volume or snapshot that it was copied from.
    source: Option<String>,
    /// Whether the cluster has an object with this ID. None if it cannot be read.
    known: Option<bool>,
    /// The PersistentVolume or VolumeSnapshotContent.
    object: Option<String>,
    /// The claim or VolumeSnapshot of that object. Without an object, the claim that it was created for.
    claim: Option<String>,
    /// The ID in that object, if it is another one, as after a move from another node.
    known_as: Option<String>,
}

impl List {
    pub(crate) async fn run(self) -> anyhow::Result<ExitCode> {
        let notes = Notes::at(self.endpoint.path().parent().unwrap_or(Path::new("/"))).all();
        let node = self.node_id.or_else(|| Some(notes.first()?.1.node.clone()));
        let default = self.data_dir.map(|dir| Named { name: DEFAULT.to_owned(), dir });
        let mut pools = Vec::from_iter(default.into_iter().chain(self.pool));
        if pools.is_empty() {
            pools.extend(notes.into_iter().map(|(_, it)| Named { name: it.pool, dir: it.dir }));
            pools.sort_by(|a, b| a.dir.cmp(&b.dir));
            pools.dedup_by(|a, b| a.dir == b.dir);
        }
        let no_driver =
            || format!("no driver runs at {}; set --data-dir and --node-id", self.endpoint);
        // A driver without images may have no notes.
        let is_empty = pools.is_empty() && self.endpoint.path().exists();
        let node = node.filter(|_| !pools.is_empty()).or(is_empty.then(String::new));
        let node = node.with_context(no_driver)?;

        let (mut rows, mut problems) = (Vec::new(), Vec::new());
        for pool in pools {
            let (name, node) = (pool.name.clone(), node.clone());
            match within(TIME_LIMIT, move || read(&pool, &node)) {
                Some(Ok(more)) => rows.extend(more),
                Some(Err(error)) => problems.push(format!("pool {name}: {}", error.message())),
                None => problems.push(format!("pool {name}: its disk does not answer")),
            }
        }
        // After the disks, so that a volume that is new in between is not unknown.
        if let Err(error) = ask_cluster(self.kubeconfig.as_deref(), &mut rows).await {
            problems.push(format!("cannot ask the cluster: {error}"));
        }
        let text = match self.output {
            Format::Text => table(&rows),
            Format::Json => {
                let json = serde_json::json!({"node": node, "images": rows, "problems": problems});
                format!("{json:#}\n")
            }
        };
        match io::stdout().write_all(text.as_bytes()) {
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => {}
            result => result?,
        }
        problems.iter().for_each(|problem| eprintln!("error: {problem}"));
        Ok(if problems.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
    }
}

fn read(pool: &Named, node: &str) -> Result<Vec<Row>, Status> {
    let (devices, mut rows) = (Devices::read(), Vec::new());
    for (kind, dir) in [("volume", VOLUMES), ("snapshot", SNAPSHOTS)] {
        let images = Images::at(&pool.dir, dir, node);
        for entry in images.scan()?.0 {
            let (path, damaged) = (images.path(&entry.name), entry.facts.is_none());
            let facts = entry.facts.as_ref();
            let disk = facts.and_then(|facts| facts.disk.as_deref());
            let age = facts.and_then(|facts| facts.created.duration_since(UNIX_EPOCH).ok());
            rows.push(Row {
                id: Id { disk, name: &entry.name }.on(node),
                pool: pool.name.clone(),
                kind,
                file: path.display().to_string(),
                size: entry.size,
                allocated: entry.allocated,
                in_use: devices.of(&path).ok().map(|device| device.is_some()),
                damaged,
                fs: facts.and_then(|facts| facts.fs),
                thin: facts.is_some_and(|facts| facts.thin),
                created: age.map(|age| age.as_secs()),
                source: facts.and_then(|facts| Some(facts.source.as_ref()?.id().to_owned())),
                known: None,
                object: None,
                claim: facts.and_then(|facts| facts.claim.clone()),
                known_as: None,
            });
        }
    }
    Ok(rows)
}

async fn ask_cluster(kubeconfig: Option<&Path>, rows: &mut [Row]) -> anyhow::Result<()> {
    let client = log_in(find_cluster(kubeconfig, None)?, TIME_LIMIT).await?;
    let key = |is_snapshot: bool, id: &str| (is_snapshot, id.rsplit('/').next().map(str::to_owned));
    let keys = rows.iter().map(|row| key(row.kind == "snapshot", &row.id));
    let mut objects: HashMap<_, Vec<Known>> = keys.map(|key| (key, Vec::new())).collect();
    let add = |it: Known| {
        if let Some(all) = objects.get_mut(&key(it.is_snapshot, &it.handle)) {
            all.push(it);
        }
    };
    inventory(client, add).await?;
    for row in rows {
        let all = &objects[&key(row.kind == "snapshot", &row.id)];
        let same = all.iter().find(|it| it.handle == row.id);
        row.known = Some(same.is_some());
        if let Some(object) = same.or(all.first()) {
            (row.object, row.claim) = (Some(object.name.clone()), object.user.clone());
            row.known_as = same.is_none().then(|| object.handle.clone());
        }
    }
    Ok(())
}

fn table(rows: &[Row]) -> String {
    let head = ["ID", "POOL", "KIND", "SIZE", "ON DISK", "IN USE", "CLAIM", "CLUSTER"];
    let cells = |row: &Row| {
        let cluster = match (row.known, &row.known_as) {
            (None, _) => "?".to_owned(),
            (_, Some(other)) => format!("known as {other}"),
            (Some(true), _) => {
                if row.claim.is_some() { "known" } else { "known, not bound" }.to_owned()
            }
            (Some(false), _) => "unknown".to_owned(),
        };
        [
            row.id.clone(),
            row.pool.clone(),
            format!("{}{}", if row.damaged { "damaged " } else { "" }, row.kind),
            size(row.size),
            size(row.allocated),
            row.in_use.map_or("?", |it| if it { "yes" } else { "no" }).to_owned(),
            row.claim.clone().unwrap_or("-".into()),
            cluster,
        ]
        .map(|cell| cell.replace(char::is_control, "?"))
    };
    let lines = Vec::from_iter([head.map(str::to_owned)].into_iter().chain(rows.iter().map(cells)));
    let widths: [_; 8] =
        std::array::from_fn(|at| lines.iter().map(|it| it[at].len()).max().unwrap_or(0));
    let pad = |line: &[String; 8]| {
        let cells = line.iter().zip(widths).map(|(cell, width)| format!("{cell:width$}  "));
        format!("{}\n", String::from_iter(cells).trim_end())
    };
    lines.iter().map(pad).collect()
}

/// As Kubernetes writes it, with at most one decimal.
fn size(bytes: u64) -> String {
    let power = (bytes.max(1).ilog2() / 10).min(4);
    let number = format!("{:.1}", bytes as f64 / (1_u64 << (10 * power)) as f64);
    format!("{}{}", number.trim_end_matches(".0"), ["", "Ki", "Mi", "Gi", "Ti"][power as usize])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_short() {
        let sizes = [0, 4096, 100 << 20, 3 << 29, 2000 << 40].map(size);
        assert_eq!(sizes, ["0", "4Ki", "100Mi", "1.5Gi", "2000Ti"]);
    }
}
