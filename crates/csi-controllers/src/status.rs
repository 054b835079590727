//! How the CSI drivers of a cluster are doing: what `csi-identity status` shows.
//!
//! ```no_run
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let client = csi_controllers::connect(kube::Config::infer().await?)?;
//! let limit = std::time::Duration::from_secs(10);
//! for driver in csi_controllers::status::read(client, None, limit).await?.drivers {
//!     println!("{}: {} nodes", driver.name, driver.nodes.len());
//! }
//! # Ok(())
//! # }
//! ```

mod leaders;
mod nodes;
mod pods;
mod reader;
mod waiting;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use csi_identity::PluginName;
use kube::Client;
use serde::{Deserialize, Serialize};

pub use self::leaders::Leader;
use self::leaders::Leases;
use self::nodes::Nodes;
pub use self::nodes::{Node, NodeState};
pub use self::reader::ReadError;
use self::reader::{List, Metadata, Reader, STORAGE};
pub use self::waiting::{Operation, Waiting};
pub use crate::identity::annotation::{Condition, Identity};

/// What the API server knows about drivers. Its texts come from the cluster: escape them for terminals.
#[derive(Debug, Serialize)]
#[non_exhaustive]
pub struct Report {
    /// Sorted by name.
    pub drivers: Vec<Driver>,
    /// What could not be read, and why.
    pub unchecked: Vec<String>,
}

/// A driver in the whole cluster. None means that the objects could not be read.
#[derive(Debug, Serialize)]
#[non_exhaustive]
pub struct Driver {
    /// Such as `disk.acme.io`.
    pub name: String,
    /// The number of nodes whose CSINode lists the driver.
    pub registered: Option<usize>,
    /// The StorageClasses that use it.
    pub storage_classes: Vec<String>,
    /// One for each controller that has a Lease.
    pub leaders: Option<Vec<Leader>>,
    /// Claims that wait, oldest first.
    pub claims: Option<Vec<Waiting>>,
    /// VolumeAttachments that wait, oldest first.
    pub attachments: Option<Vec<Waiting>>,
    /// The nodes where it is registered, or tries to register.
    pub nodes: Vec<Node>,
    /// The other nodes. Only filled if this driver was asked for by name.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub absent_from: Vec<String>,
}

/// Reads the state of one driver or of all, with nothing but `list` requests. Each may take `limit`.
///
/// What RBAC forbids is left out and named in [`Report::unchecked`].
pub async fn read(
    client: Client,
    driver: Option<&PluginName>,
    limit: Duration,
) -> Result<Report, ReadError> {
    let reader = Reader::new(client, limit);
    let is_wanted = |name: &str| match driver {
        Some(driver) => name == driver.as_str(),
        // Provisioners that are not CSI drivers usually have a slash in their names.
        None => name.parse::<PluginName>().is_ok(),
    };
    let classes_and_claims = async {
        let classes = provisioners(&reader).await?;
        let claims = waiting::claims(&reader, &classes, &is_wanted).await?;
        Ok((classes, claims))
    };
    let (mut names, mut nodes, leases, (classes, mut claims), mut attachments) = tokio::try_join!(
        declared_drivers(&reader),
        Nodes::read(&reader, &is_wanted),
        Leases::read(&reader),
        classes_and_claims,
        waiting::attachments(&reader),
    )?;
    names.extend(nodes.iter().flat_map(|it| it.by_driver.keys()).cloned());
    names.extend(claims.iter().chain(&attachments).flat_map(BTreeMap::keys).cloned());
    names.extend(driver.map(PluginName::to_string));

    let describe = |name: String| {
        let own = nodes.as_mut().map(|it| it.by_driver.remove(&name).unwrap_or_default());
        let registered = own.as_ref().map(|own| own.iter().filter(|it| it.registered).count());
        let own = own.unwrap_or_default();
        let absent_from = driver.and(nodes.as_ref()).map(|it| it.other_than(&own));
        let classes = classes.iter().filter(|(_, provisioner)| **provisioner == name);
        Driver {
            registered,
            storage_classes: classes.map(|(class, _)| class.clone()).collect(),
            leaders: leases.as_ref().map(|it| it.leaders(&name)),
            claims: claims.as_mut().map(|it| it.remove(&name).unwrap_or_default()),
            attachments: attachments.as_mut().map(|it| it.remove(&name).unwrap_or_default()),
            nodes: own,
            absent_from: absent_from.unwrap_or_default(),
            name,
        }
    };
    let drivers = names.into_iter().filter(|name| is_wanted(name)).map(describe).collect();
    Ok(Report { drivers, unchecked: reader.finish()? })
}

async fn declared_drivers(reader: &Reader) -> Result<BTreeSet<String>, ReadError> {
    #[derive(Deserialize)]
    struct CsiDriver {
        metadata: Metadata,
    }
    let mut names = BTreeSet::new();
    let add = |it: CsiDriver| _ = names.insert(it.metadata.name);
    reader.objects(List::new(STORAGE, "csidrivers"), add).await?;
    Ok(names)
}

/// The provisioner of each StorageClass.
async fn provisioners(reader: &Reader) -> Result<BTreeMap<String, String>, ReadError> {
    #[derive(Deserialize)]
    struct Class {
        metadata: Metadata,
        provisioner: String,
    }
    let mut classes = BTreeMap::new();
    let add = |it: Class| _ = classes.insert(it.metadata.name, it.provisioner);
    reader.objects(List::new(STORAGE, "storageclasses"), add).await?;
    Ok(classes)
}
