//! The plan of `recover-volumes`: create the objects for images that the cluster does not know.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::str::FromStr;

use anyhow::ensure;
use serde_json::json;

use super::cluster_state::{Facts, Image, Located};
use super::object::{Key, Kind, MANAGED_BY, Object, SELECTED_NODE, image_name};
use super::plan::{Change, Plan};
use crate::image_id::{DEFAULT, is_label};

/// The value of `--assign`.
#[derive(Clone)]
pub(crate) struct Assignment {
    image: String,
    /// `namespace/name`
    user: String,
}

/// An image that wants a PVC or VolumeSnapshot.
struct Candidate<'a> {
    located: Located<'a>,
    /// Whether the operator or an interrupted run has chosen this image for the name.
    is_chosen: bool,
    /// Why it cannot be used. It still keeps an older image from getting the name.
    problem: Option<String>,
}

impl FromStr for Assignment {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let parts = text.split_once('=').filter(|(_, user)| split_user(user).is_some());
        let (image, user) = parts.ok_or("expected IMAGE=NAMESPACE/NAME")?;
        Ok(Self { image: image_name(image).to_owned(), user: user.to_owned() })
    }
}

pub(super) fn plan(
    facts: &Facts,
    assign: &[Assignment],
    except: &[String],
) -> anyhow::Result<Plan> {
    // Otherwise an old, retained image could get the PVC of a newer image on a silent node.
    facts.check_readable(|_| true)?;
    let mut plan = Plan::default();
    let mut changes = Vec::new();
    let mut namespaces = BTreeSet::new();
    for (key, mut rivals) in candidates(facts, assign, except, &mut plan)? {
        // A name is free again only after its object was deleted, so the newest image had it last.
        let rank = |rival: &Candidate<'_>| Reverse((rival.is_chosen, rival.located.image.created));
        rivals.sort_by_key(rank);
        let is_tie = rivals
            .get(1)
            .is_some_and(|second| second.is_chosen || rank(second) == rank(&rivals[0]));
        for (index, Candidate { located, problem, .. }) in rivals.iter().enumerate() {
            if let Some(problem) = problem {
                plan.skip(&located.image.id, problem);
                continue;
            }
            let change = match key.kind {
                _ if is_tie => Err(format!("cannot choose between several images for {key}")),
                _ if index > 0 => Err(format!("{key} belongs to {}", rivals[0].located.image.id)),
                Kind::Pvc => recover_volume(facts, &key, *located),
                _ => recover_snapshot(facts, &key, *located),
            };
            match change {
                Ok(change) => {
                    changes.push(change);
                    namespaces.insert(key.namespace.clone());
                }
                Err(reason) => {
                    plan.skip(&located.image.id, format!("{reason}; use --assign or --except"));
                }
            }
        }
    }
    namespaces.retain(|name| facts.get(&Kind::Namespace.key("", name)).is_none());
    for name in namespaces {
        let mut change = Change::new(format!("create Namespace {name}"));
        change.create(Object::new(Kind::Namespace, json!({"metadata": {"name": name}})));
        plan.changes.push(change);
    }
    plan.changes.extend(changes);
    for driver in facts.drivers.iter().filter(|driver| driver.pod.driver == facts.driver) {
        let missing = driver.listing.missing_disks.iter().map(|disk| &disk.pool);
        for pool in BTreeSet::from_iter(missing) {
            let reason = "a disk is missing, and may have more or newer images";
            plan.skip(format!("pool {pool} of {}", driver.pod.node), reason);
        }
    }
    Ok(plan)
}

/// The images that lack objects, by the PVC or VolumeSnapshot that they should get.
fn candidates<'a>(
    facts: &'a Facts,
    assign: &[Assignment],
    except: &[String],
    plan: &mut Plan,
) -> anyhow::Result<BTreeMap<Key, Vec<Candidate<'a>>>> {
    let mut images = facts.images();
    images.retain(|_, copies| copies.iter().any(|copy| copy.pod.driver == facts.driver));
    let except = Vec::from_iter(except.iter().map(|image| image_name(image)));
    for name in assign.iter().map(|assignment| &*assignment.image).chain(except.iter().copied()) {
        ensure!(images.contains_key(name), "no node has an image named {name}");
    }
    images.retain(|name, _| !except.contains(name));
    let owners = facts.owners();
    let moving = HashMap::<_, _>::from_iter(facts.moves().map(|(_, pv)| (pv.image_name(), pv)));
    // A PVC names its PV, or the provisioner is about to create a PV with the PVC's UID.
    let mut pvcs = HashMap::<_, Vec<_>>::new();
    for pvc in facts.all(Kind::Pvc) {
        let volume = Some(pvc.text("/spec/volumeName")).filter(|name| !name.is_empty());
        let volume = volume.map_or_else(|| format!("pvc-{}", pvc.uid()), str::to_owned);
        pvcs.entry(volume).or_default().push(pvc);
    }

    let mut candidates = BTreeMap::<_, Vec<_>>::new();
    for (name, copies) in images {
        let id = &copies[0].image.id;
        let assigned = assign.iter().rfind(|assignment| assignment.image == name);
        let owner = owners.get(name).copied().or(moving.get(name));
        let image = copies[0].image;
        let kind = if image.kind == "snapshot" { Kind::Snapshot } else { Kind::Pvc };
        let key_of =
            |user: &String| split_user(user).map(|(namespace, name)| kind.key(namespace, name));
        let recorded = copies.iter().find_map(|copy| key_of(copy.image.claim.as_ref()?));
        let mut chosen = None;
        if let Some(owner) = owner {
            let (user, uid) = owner.user();
            if owner.driver() != facts.driver {
                plan.skip(
                    id,
                    format!("it belongs to {} of the driver {}", owner.key(), owner.driver()),
                );
            } else if facts.get(&owner.key()).is_none()
                || copies.iter().all(|copy| copy.pod.node != owner.node())
            {
                plan.skip(
                    id,
                    format!("run `csi-driver-loop move-volumes --from {}`", owner.node()),
                );
            } else if user.kind == Kind::Snapshot && uid.is_empty() && facts.get(&user).is_none() {
                chosen = Some(user);
            } else if assigned.is_some_and(|assignment| {
                split_user(&assignment.user) != Some((&user.namespace, &user.name))
            }) {
                plan.skip(id, format!("--assign has no effect while {} exists", owner.key()));
            } else if uid.is_empty()
                && user.kind == Kind::Pvc
                && facts.get(&user).is_some()
                && facts.user_of(owner).is_none()
            {
                let step = "recreate the PVC with the PV's access mode and at most its size";
                plan.skip(id, format!("{user} is not bound to {}; {step}", owner.key()));
            } else if facts.user_of(owner).is_none() {
                plan.notes
                    .push(format!("{} exists and is not bound; it stays as it is", owner.key()));
            }
            if chosen.is_none() {
                continue;
            }
        } else if let Some(pvcs) = pvcs.get(name) {
            if let Some(pvc) = pvcs.iter().find(|pvc| pvc.text("/spec/volumeName").is_empty()) {
                plan.notes.push(format!("{id} is being provisioned for {}", pvc.key()));
                continue;
            }
            // A user in any namespace can write the name of a PV into a PVC.
            if assigned.is_none() {
                chosen =
                    pvcs.iter().map(|pvc| pvc.key()).find(|key| Some(key) == recorded.as_ref());
                if chosen.is_none() {
                    let key = pvcs[0].key();
                    plan.skip(
                        id,
                        format!(
                            "{key} requests this image, but is not its recorded PVC; use --assign"
                        ),
                    );
                    continue;
                }
            }
        }
        let (located, problem) = (copies[0], Located::only(&copies, &facts.driver).err());
        let chosen = chosen.or_else(|| key_of(&assigned?.user));
        let is_chosen = chosen.is_some();
        match chosen.or(recorded) {
            Some(key) => {
                candidates.entry(key).or_default().push(Candidate { located, is_chosen, problem });
            }
            None if problem.is_some() => plan.skip(id, problem.unwrap_or_default()),
            None => plan.skip(
                id,
                format!("it does not record its {}; use --assign or --except", kind.api().1),
            ),
        }
    }
    Ok(candidates)
}

/// Creates no PVC, because most fields of a PVC are immutable and the image does not record them.
///
/// An existing PVC is tied to the PV's name first. Otherwise it could get a new volume meanwhile.
fn recover_volume(facts: &Facts, key: &Key, from: Located<'_>) -> Result<Change, String> {
    let Located { pod, image } = from;
    let name = image_name(&image.id);
    let pvc = facts.get(key);
    if facts.get(&Kind::Pv.key("", name)).is_some() {
        return Err(format!("the PV {name} already exists for another volume"));
    }
    check_pvc(facts, key, image)?;
    let class_name = choose_class(facts, pvc, image)?;
    let options = match image.mount_options.as_deref() {
        Some([]) => String::new(),
        Some(options) => format!(", mount options {}", options.join(",")),
        None if image.fs.is_none() => String::new(),
        None => ", mount options unknown: add them to the PV if it had any".to_owned(),
    };
    let verb = if pvc.is_some() { "bind the existing" } else { "create a PV for" };
    let mut change = Change::new(format!(
        "{verb} {key} with {} ({}, {}, StorageClass {class_name:?}, reclaim policy Retain{options})",
        image.id,
        quantity(image.size),
        image.fs.as_deref().unwrap_or("raw block"),
    ));

    let mut claim_ref = json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "namespace": key.namespace, "name": key.name});
    let mut modes = json!([if image.single_pod { "ReadWriteOncePod" } else { "ReadWriteOnce" }]);
    let size = json!({"storage": quantity(image.size)});
    if let Some(pvc) = pvc {
        let metadata = json!({"annotations": {SELECTED_NODE: pod.node}});
        change.patch(pvc, json!({"metadata": metadata, "spec": {"volumeName": name}}));
        // A PVC that is Lost accepts only a PV with its UID.
        claim_ref["uid"] = pvc.uid().into();
        modes = pvc.json["spec"]["accessModes"].clone();
    }
    // Without this annotation, Kubernetes would not let the driver delete the volume.
    let annotations = json!({"pv.kubernetes.io/provisioned-by": facts.driver});
    let pv = json!({
        "metadata": {"name": name, "annotations": annotations},
        "spec": {
            "accessModes": modes,
            "capacity": size,
            "claimRef": claim_ref,
            "csi": {"driver": facts.driver, "volumeHandle": image.id, "fsType": image.fs},
            "mountOptions": image.mount_options,
            "nodeAffinity": facts.affinity(&pod.node),
            "persistentVolumeReclaimPolicy": "Retain",
            "storageClassName": class_name,
            "volumeMode": volume_mode(image),
        },
    });
    change.create(Object::new(Kind::Pv, pv));
    Ok(change)
}

/// Fails unless the PVC, which need not exist yet, can get this image.
fn check_pvc(facts: &Facts, key: &Key, image: &Image) -> Result<(), String> {
    let pvc = facts.get(key);
    let is_reserved = |pv: &&Object| {
        let (user, uid) = pv.user();
        user == *key && (uid.is_empty() || Some(uid) == pvc.map(Object::uid))
    };
    let volume = match pvc.map_or("", |pvc| pvc.text("/spec/volumeName")) {
        "" => facts.all(Kind::Pv).find(is_reserved).map(Object::name),
        name => Some(name),
    };
    if let Some(other) = volume.filter(|name| *name != image_name(&image.id)) {
        return Err(format!("{key} already has the PV {other}"));
    }
    let Some(pvc) = pvc else { return Ok(()) };
    if pvc.is_terminating() {
        return Err(format!("{key} is being deleted"));
    }
    match (volume_mode(image), pvc.text("/spec/volumeMode")) {
        (expected, got) if expected == got => Ok(()),
        (expected, got) => Err(format!("{key}: expected volumeMode {expected}, got {got}")),
    }
}

fn choose_class<'a>(
    facts: &'a Facts,
    pvc: Option<&'a Object>,
    image: &Image,
) -> Result<&'a str, String> {
    let fit = |class: &Object| {
        let pool = Some(class.text("/parameters/pool")).filter(|pool| !pool.is_empty());
        let is_thin = class.text("/parameters/thin") == "true";
        [
            pool.unwrap_or(DEFAULT) == image.pool,
            has_file_system(class, image),
            is_thin == image.thin,
            image.mount_options.as_ref().is_none_or(|options| *options == mount_options(class)),
        ]
    };
    let Some(pvc) = pvc else {
        let is_default = |class: &Object| {
            class.annotation("storageclass.kubernetes.io/is-default-class") == Some("true")
        };
        let classes = facts.own(Kind::StorageClass);
        let best = classes.min_by_key(|class| Reverse((fit(class), is_default(class))));
        let best = best.ok_or_else(|| format!("{} has no StorageClass", facts.driver))?;
        return Ok(best.name());
    };
    let name = pvc.text("/spec/storageClassName");
    match facts.get(&Kind::StorageClass.key("", name)) {
        Some(class) if class.driver() != facts.driver => {
            Err(format!("{} has the StorageClass {name} of another driver", pvc.key()))
        }
        _ => Ok(name),
    }
}

/// The VolumeSnapshotContent comes first, because a VolumeSnapshot retries only with a long backoff.
fn recover_snapshot(facts: &Facts, key: &Key, from: Located<'_>) -> Result<Change, String> {
    let Located { pod, image } = from;
    if !facts.has_snapshot_api {
        return Err("the cluster lacks the CRDs for snapshots".to_owned());
    }
    let name = image_name(&image.id);
    let existing = facts.own(Kind::SnapshotContent).find(|content| content.handle() == image.id);
    let new_name = format!("snapcontent-{}", name.strip_prefix("snapshot-").unwrap_or(name));
    let content_name = existing.map_or(&*new_name, Object::name);
    let snapshot = facts.get(key);
    if snapshot.is_some_and(|snapshot| {
        snapshot.text("/spec/source/volumeSnapshotContentName") != content_name
    }) {
        return Err(format!("{key} exists with another source"));
    }
    let policy = existing.map_or("Retain", |content| content.text("/spec/deletionPolicy"));
    let mut change =
        Change::new(format!("create {key} with {} (deletion policy {policy})", image.id));
    let user = json!({"namespace": key.namespace, "name": key.name});
    if existing.is_none() {
        let content = json!({
            "metadata": {"name": content_name, "labels": {MANAGED_BY: pod.node}},
            "spec": {
                "deletionPolicy": policy,
                "driver": facts.driver,
                "source": {"snapshotHandle": image.id},
                "sourceVolumeMode": volume_mode(image),
                "volumeSnapshotRef": user,
            },
        });
        change.create(Object::new(Kind::SnapshotContent, content));
    }
    if snapshot.is_none() {
        let spec = json!({"source": {"volumeSnapshotContentName": content_name}});
        change.create(Object::new(Kind::Snapshot, json!({"metadata": user, "spec": spec})));
    }
    Ok(change)
}

fn mount_options(class: &Object) -> Vec<String> {
    serde_json::from_value(class.json["mountOptions"].clone()).unwrap_or_default()
}

fn has_file_system(class: &Object, image: &Image) -> bool {
    let wanted = class.json["parameters"]["csi.storage.k8s.io/fstype"].as_str();
    wanted.zip(image.fs.as_deref()).is_none_or(|(wanted, actual)| wanted == actual)
}

fn volume_mode(image: &Image) -> &'static str {
    if image.fs.is_some() { "Filesystem" } else { "Block" }
}

/// The exact size, in the largest unit that divides it.
fn quantity(bytes: u64) -> String {
    let power = (bytes.trailing_zeros() / 10).min(4);
    format!("{}{}", bytes >> (10 * power), ["", "Ki", "Mi", "Gi", "Ti"][power as usize])
}

fn split_user(text: &str) -> Option<(&str, &str)> {
    let is_allowed = |letter| matches!(letter, 'a'..='z' | '0'..='9' | '-' | '.');
    let (namespace, name) = text.split_once('/')?;
    (is_label(namespace) && !name.is_empty() && name.chars().all(is_allowed))
        .then_some((namespace, name))
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;
    use crate::recovery::test_cluster::{DRIVER, Edit, check_interruptions, cluster, lines};

    const CREATE: &str = "create a PV for PVC default/data with node-1/pvc-1 (16Mi, ext4, ";
    const NOTHING: &str = "nothing to change";

    /// A new cluster with the StorageClass `loop`, and the image of the PVC `data`.
    fn example() -> Facts {
        let mut facts = cluster(&["node-1", "node-2"]);
        add_class(&mut facts, "loop", "Delete", json!({"csi.storage.k8s.io/fstype": "ext4"}));
        facts.add_image("node-1/pvc-1", "default/data");
        facts
    }

    fn add_class(facts: &mut Facts, name: &str, policy: &str, parameters: Value) {
        let class = json!({
            "metadata": {"name": name},
            "provisioner": DRIVER,
            "reclaimPolicy": policy,
            "parameters": parameters,
            "mountOptions": ["noatime"],
        });
        facts.add(Kind::StorageClass, class);
    }

    fn add_pending<'a>(facts: &'a mut Facts, class: &str) -> &'a mut Value {
        let spec = json!({"storageClassName": class, "volumeMode": "Filesystem", "accessModes": ["ReadWriteOncePod"]});
        facts.add(
            Kind::Pvc,
            json!({"metadata": {"namespace": "default", "name": "data"}, "spec": spec}),
        );
        facts.edit(Kind::Pvc, "data")
    }

    fn image(facts: &mut Facts) -> &mut Image {
        &mut facts.drivers[0].listing.images[0]
    }

    fn recover(facts: &Facts) -> anyhow::Result<Plan> {
        plan(facts, &[], &[])
    }

    fn check(lines: &[String], expected: &[&str]) {
        let matches = lines.iter().zip(expected).all(|(line, part)| line.contains(part));
        assert!(matches && lines.len() == expected.len(), "{lines:#?}\nexpected {expected:#?}");
    }

    #[test]
    fn which_image_gets_which_name() {
        let cases: [(Edit, &[&str]); 22] = [
            (|_| {}, &[CREATE]),
            (
                |facts| image(facts).claim = Some("shop/db".into()),
                &["create Namespace shop", "PVC shop/db"],
            ),
            (
                |facts| image(facts).claim = None,
                &[NOTHING, "does not record its PersistentVolumeClaim"],
            ),
            (|facts| image(facts).damaged = true, &[NOTHING, "is missing or damaged"]),
            (
                |facts| _ = facts.add_image("node-2/pvc-1", "default/data"),
                &[NOTHING, "outdated copy"],
            ),
            (
                |facts| facts.add_image("node-2/pvc-0", "default/data").created = Some(1),
                &[CREATE, "skip node-2/pvc-0: PVC default/data belongs to node-1/pvc-1"],
            ),
            (
                |facts| _ = facts.add_image("node-2/pvc-0", "default/data"),
                &[NOTHING, "several", "several"],
            ),
            (
                |facts| {
                    facts.add_image("node-2/pvc-1", "default/data");
                    facts.add_image("node-2/pvc-0", "default/data").created = Some(1);
                },
                &[NOTHING, "outdated copy", "belongs to node-1/pvc-1"],
            ),
            (
                |facts| {
                    add_pending(facts, "loop")["spec"]["volumeName"] = "pvc-1".into();
                    image(facts).claim = Some("prod/db".into());
                },
                &[NOTHING, "PVC default/data requests this image, but is not its recorded PVC"],
            ),
            (
                |facts| facts.drivers[1].listing.unreadable_pools.push("fast".into()),
                &["cannot be read", "node-2: pool fast", "unmount it first"],
            ),
            (|facts| facts.drivers[0].pod.driver = "second.example".into(), &[NOTHING]),
            (|facts| facts.add_bound("node-1/pvc-1", "data"), &[NOTHING]),
            (|facts| facts.add_bound("old/pvc-1", "data"), &[NOTHING, "move-volumes --from old"]),
            (
                |facts| facts.add_bound("node-2/pvc-2", "data"),
                &[NOTHING, "already has the PV pvc-2"],
            ),
            (
                |facts| {
                    facts.add_bound("node-1/pvc-1", "data");
                    facts.objects.remove(&Kind::Pvc.key("default", "data"));
                },
                &[NOTHING, "note: PV pvc-1 exists and is not bound"],
            ),
            (|facts| _ = add_pending(facts, "loop"), &["bind the existing PVC default/data"]),
            (
                |facts| {
                    facts.add_bound("node-2/pvc-2", "data");
                    facts.edit(Kind::Pvc, "data")["spec"]["volumeName"].take();
                },
                &[NOTHING, "already has the PV pvc-2"],
            ),
            (
                |facts| add_pending(facts, "loop")["metadata"]["uid"] = "1".into(),
                &[NOTHING, "being provisioned"],
            ),
            (
                |facts| add_pending(facts, "loop")["spec"]["volumeMode"] = "Block".into(),
                &[NOTHING, "expected volumeMode Filesystem, got Block"],
            ),
            (
                |facts| facts.miss_disk("node-2", "fast-1", None),
                &[CREATE, "skip pool fast of node-2"],
            ),
            (
                |facts| {
                    facts.has_snapshot_api = false;
                    facts.add_image("node-1/snapshot-1", "default/monday");
                },
                &[CREATE, "lacks the CRDs"],
            ),
            (
                |facts| _ = facts.unreachable.insert("node-3".into(), "timeout".into()),
                &["cannot list", "node-3: timeout", "wait for"],
            ),
        ];
        for (change, expected) in cases {
            let mut facts = example();
            change(&mut facts);
            check(&lines(recover(&facts)), expected);
        }
    }

    #[test]
    fn a_pv_gets_the_best_storage_class_and_is_always_retained() {
        let cases: [(Edit, &str); 9] = [
            (|_| {}, r#""loop", reclaim policy Retain"#),
            (
                |facts| add_class(facts, "safe", "Retain", json!({})),
                r#""loop", reclaim policy Retain"#,
            ),
            (
                |facts| add_class(facts, "a", "Retain", json!({"thin": "true"})),
                r#""loop", reclaim policy Retain"#,
            ),
            (
                |facts| facts.add_image("node-2/pvc-0", "default/data").created = Some(1),
                r#""loop", reclaim policy Retain"#,
            ),
            (|facts| image(facts).pool = "renamed".into(), r#""loop", reclaim policy Retain"#),
            (
                |facts| {
                    add_class(facts, "ssd", "Delete", json!({"pool": "fast"}));
                    image(facts).pool = "fast".into();
                },
                r#""ssd", reclaim policy Retain"#,
            ),
            (|facts| _ = add_pending(facts, "absent"), r#""absent", reclaim policy Retain"#),
            (
                |facts| facts.objects.retain(|key, _| key.kind != Kind::StorageClass),
                "has no StorageClass",
            ),
            (
                |facts| {
                    add_pending(facts, "loop");
                    facts.edit(Kind::StorageClass, "loop")["provisioner"] = "disk.acme.io".into();
                },
                "of another driver",
            ),
        ];
        for (change, expected) in cases {
            let mut facts = example();
            change(&mut facts);
            let lines = lines(recover(&facts));
            assert!(lines.iter().any(|line| line.contains(expected)), "{lines:?}");
        }
    }

    #[test]
    fn the_operator_chooses_names_and_images() {
        let mut facts = example();
        facts.add_image("node-2/pvc-0", "default/data").created = Some(1);
        let choose = |assign: &[&str], except: &[&str]| {
            let assign = Vec::from_iter(assign.iter().map(|text| text.parse().unwrap()));
            lines(plan(&facts, &assign, &Vec::from_iter(except.iter().map(ToString::to_string))))
        };
        check(&choose(&["pvc-0=default/old"], &[]), &[CREATE, "PVC default/old with node-2/pvc-0"]);
        check(
            &choose(&["node-2/pvc-0=default/data"], &[]),
            &["with node-2/pvc-0", "skip node-1/pvc-1"],
        );
        check(&choose(&[], &["pvc-0"]), &[CREATE]);
        check(&choose(&["pvc-0=a/b", "pvc-1=a/b"], &[]), &[NOTHING, "several", "several"]);
        check(&choose(&[], &["pvc-9"]), &["no node has an image named pvc-9"]);
        for text in ["pvc-0", "pvc-0=data", "pvc-0=/data", "pvc-0=a/", "pvc-0=a/b/c", "pvc-0=A/b"] {
            assert!(text.parse::<Assignment>().is_err(), "{text}");
        }
    }

    #[test]
    fn a_pv_is_reserved_for_the_pvc_that_the_users_manifest_creates() {
        let mut facts = example();
        image(&mut facts).single_pod = true;
        facts.add_image("node-2/pvc-0", "default/data").created = Some(1);
        recover(&facts).unwrap().changes[0].steps.iter().for_each(|step| facts.apply(step));
        assert_eq!(facts.all(Kind::Pvc).count(), 0);
        assert_eq!(
            facts.edit(Kind::Pv, "pvc-1")["spec"]["accessModes"],
            json!(["ReadWriteOncePod"])
        );
        check(&lines(recover(&facts)), &[NOTHING, "is not bound", "already has the PV pvc-1"]);
        add_pending(&mut facts, "loop");
        check(&lines(recover(&facts)), &[NOTHING, "recreate the PVC", "already has the PV"]);
    }

    #[test]
    fn a_pv_gets_the_recorded_mount_options_and_the_class_that_has_them() {
        for (recorded, class) in
            [(Some(vec![]), "plain"), (Some(vec!["noatime"]), "loop"), (None, "loop")]
        {
            let mut facts = cluster(&["node-1"]);
            add_class(&mut facts, "loop", "Delete", json!({}));
            add_class(&mut facts, "plain", "Delete", json!({}));
            facts.edit(Kind::StorageClass, "plain")["mountOptions"] = Value::Null;
            facts.add_image("node-1/pvc-1", "default/data").mount_options =
                serde_json::from_value(json!(recorded)).unwrap();
            let end = check_interruptions(&facts, recover);
            let spec = &end.get(&Kind::Pv.key("", "pvc-1")).unwrap().json["spec"];
            assert_eq!(
                [&spec["mountOptions"], &spec["storageClassName"]],
                [&json!(recorded), &json!(class)]
            );
        }
    }

    #[test]
    fn an_interrupted_run_completes() {
        let mut facts = example();
        add_class(&mut facts, "safe", "Retain", json!({}));
        add_pending(&mut facts, "loop");
        facts.add_image("node-2/pvc-2", "shop/raw").fs = None;
        facts.add_image("node-2/snapshot-1", "shop/monday");
        let end = check_interruptions(&facts, recover);
        let pv = |name| &end.get(&Kind::Pv.key("", name)).unwrap().json["spec"];
        assert_eq!(pv("pvc-1")["accessModes"], json!(["ReadWriteOncePod"]));
        assert_eq!(pv("pvc-1")["persistentVolumeReclaimPolicy"], "Retain");
        assert_eq!(pv("pvc-2")["persistentVolumeReclaimPolicy"], "Retain");
        assert_eq!(pv("pvc-2")["volumeMode"], "Block");
        let objects = end.all(Kind::Pv).chain(end.all(Kind::SnapshotContent));
        let users = Vec::from_iter(objects.map(|object| object.user().0.to_string()));
        assert_eq!(users, ["PVC default/data", "PVC shop/raw", "VolumeSnapshot shop/monday"]);
    }
}
