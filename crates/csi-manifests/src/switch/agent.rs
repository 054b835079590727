//! Builds the container of an agent from the containers of several sidecars.

use serde_json::{Value, json};

use super::replacement::Replacement;
use super::{append, merged_flags};
use crate::objects::{entries, text};
use crate::paths::clean;
use crate::sidecars::Job;

/// The container still has the name and the image of the first sidecar.
///
/// # Errors
///
/// Returns the reason if one container would behave differently.
pub(super) fn container(members: &[&Replacement<'_>]) -> Result<Value, String> {
    check_members(members)?;
    let settings: Vec<_> = members.iter().map(|member| &member.settings).collect();
    let mut agent = members[0].spec.clone();
    agent["command"] = json!(["/csi-identity"]);
    agent["args"] = merged_flags::merge(&settings)?.arguments().into();
    for member in &members[1..] {
        add(&mut agent, member)?;
    }
    // livenessprobe does not use the API server.
    for member in members.iter().filter(|member| member.job != Job::LivenessProbe) {
        let mut variables =
            entries(&agent["env"]).iter().filter(|it| !entries(&member.spec["env"]).contains(it));
        if let Some(variable) = variables.find(|variable| affects_all(variable)) {
            return Err(format!("the variable {} differs", text(&variable["name"])));
        }
        let mut mounts = entries(&agent["volumeMounts"])
            .iter()
            .filter(|it| !entries(&member.spec["volumeMounts"]).contains(it));
        if mounts.any(|mount| clean(text(&mount["mountPath"])).starts_with("/run/secrets")) {
            return Err("the mounted credentials differ".to_owned());
        }
    }
    Ok(agent)
}

/// The members are sorted by their job.
fn check_members(members: &[&Replacement<'_>]) -> Result<(), String> {
    if let Some((name, reason)) = members.iter().rev().find_map(|it| Some((it.name, it.solitary?)))
    {
        return Err(format!("{name} {reason}"));
    }
    for [one, next] in members.array_windows() {
        let has_same_address = one.settings.flags["endpoint"] == next.settings.flags["endpoint"];
        if one.socket != next.socket || (one.socket.is_none() && !has_same_address) {
            return Err("the driver's socket differs".to_owned());
        } else if one.job == next.job {
            return Err(format!("{} does the same work", one.name));
        } else if next.job == Job::Registrar {
            return Err("a restart of the controllers must not end the registration".to_owned());
        }
    }
    Ok(())
}

fn add(agent: &mut Value, member: &Replacement<'_>) -> Result<(), String> {
    let fields = [&*agent, &member.spec].into_iter().filter_map(Value::as_object).flatten();
    let fields: std::collections::BTreeSet<_> = fields.map(|(field, _)| field.clone()).collect();
    for field in &fields {
        let (old, new) = (&agent[field], &member.spec[field]);
        let is_same =
            |one: &Value, other: &Value, key: &str| !one[key].is_null() && one[key] == other[key];
        let value = match field.as_str() {
            "name" | "image" | "imagePullPolicy" | "command" | "args" => continue,
            "terminationMessagePath" | "terminationMessagePolicy" => continue,
            _ if old == new || (is_empty(old) && is_empty(new)) => continue,
            "env" => union(old, new, |one, other| is_same(one, other, "name")),
            "ports" => union(old, new, |one, other| {
                is_same(one, other, "name") || is_same(one, other, "containerPort")
            }),
            "volumeMounts" => add_mounts(old, new),
            "resources" => larger_resources(old, new),
            // It needs only the socket, which the other sidecars reach too.
            "securityContext" if member.job == Job::LivenessProbe && is_empty(new) => continue,
            probe if probe.ends_with("Probe") && is_empty(new) => continue,
            probe if probe.ends_with("Probe") && is_empty(old) => Some(new.clone()),
            _ => None,
        };
        agent[field] = value.ok_or(format!("the field {field} differs"))?;
    }
    Ok(())
}

/// Returns `None` if a new entry collides with an old entry.
fn union(old: &Value, new: &Value, collide: impl Fn(&Value, &Value) -> bool) -> Option<Value> {
    let mut all = old.clone();
    for entry in entries(new).iter().filter(|entry| !entries(old).contains(entry)) {
        if entries(old).iter().any(|other| collide(entry, other)) {
            return None;
        }
        append(&mut all, entry.clone());
    }
    Some(all)
}

/// A mount must not hide files of another mount. `/csi` and `/csi/` are the same path.
fn add_mounts(old: &Value, new: &Value) -> Option<Value> {
    let path = |mount: &Value| clean(text(&mount["mountPath"]));
    let is_same = |one: &Value, other: &Value| {
        let fields = ["name", "subPath", "subPathExpr", "readOnly", "mountPropagation"];
        path(one) == path(other) && fields.iter().all(|field| one[field] == other[field])
    };
    let new = entries(new).iter().filter(|mount| !entries(old).iter().any(|it| is_same(it, mount)));
    union(old, &new.cloned().collect(), |one, other| {
        path(one).starts_with(path(other)) || path(other).starts_with(path(one))
    })
}

/// Takes the larger request and the larger limit, where no limit is the largest. A sum could violate a
/// LimitRange.
fn larger_resources(old: &Value, new: &Value) -> Option<Value> {
    let (old, new) = (&with_default_requests(old)?, &with_default_requests(new)?);
    let mut larger = json!({});
    for (kind, amounts) in [old, new].into_iter().filter_map(Value::as_object).flatten() {
        if amounts.is_array() {
            return None;
        }
        for (resource, amount) in amounts.as_object().into_iter().flatten() {
            let is_unlimited =
                kind == "limits" && [old, new].iter().any(|it| it[kind][resource].is_null());
            let current = &larger[kind][resource];
            if !is_unlimited && (current.is_null() || quantity(amount)? > quantity(current)?) {
                larger[kind][resource] = amount.clone();
            }
        }
    }
    Some(larger)
}

/// Kubernetes uses a limit as the request if there is no request.
fn with_default_requests(resources: &Value) -> Option<Value> {
    let Some(limits) = resources["limits"].as_object() else { return Some(resources.clone()) };
    let mut requests = limits.clone();
    if !resources["requests"].is_null() {
        requests.extend(resources["requests"].as_object()?.clone());
    }
    let mut resources = resources.clone();
    resources["requests"] = requests.into();
    Some(resources)
}

/// Reads an amount such as `100m` or `1.5Gi`.
fn quantity(amount: &Value) -> Option<f64> {
    let Some(amount) = amount.as_str() else { return amount.as_f64() };
    let number = amount.trim_end_matches(char::is_alphabetic);
    let unit = &amount[number.len()..];
    let base: f64 = if unit.ends_with('i') { 1024.0 } else { 1000.0 };
    let mut powers = ["m", "", "k", "M", "G", "T"].into_iter().zip(-1..);
    let (_, power) =
        powers.find(|(prefix, _)| *prefix == unit.trim_end_matches('i').replace('K', "k"))?;
    Some(number.parse::<f64>().ok()? * base.powi(power))
}

/// Whether a variable changes where all controllers of a process connect, or where their Leases are.
fn affects_all(variable: &Value) -> bool {
    let name = text(&variable["name"]).to_uppercase();
    let is_own_namespace = variable["valueFrom"]["fieldRef"]["fieldPath"] == "metadata.namespace";
    (name == "POD_NAMESPACE" && !is_own_namespace)
        || name.ends_with("_PROXY")
        || ["KUBERNETES_SERVICE_", "SSL_CERT_", "CSI_IDENTITY_"]
            .iter()
            .any(|it| name.starts_with(it))
}

fn is_empty(value: &Value) -> bool {
    value.is_null() || *value == json!({}) || *value == json!([])
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..Default::default() })]

        #[test]
        fn a_larger_unit_is_a_larger_amount(number in 1..1_000_000_u32) {
            let units = ["m", "", "k", "Ki", "e5", "M", "Mi", "G", "Gi"];
            let amounts = units.map(|unit| quantity(&json!(format!("{number}{unit}"))).unwrap());
            prop_assert!(amounts.is_sorted_by(|one, next| one < next));
            prop_assert_eq!(quantity(&json!(number)), Some(amounts[1]));
            prop_assert_eq!(quantity(&json!(format!("{number}MB"))), None);
        }
    }
}
