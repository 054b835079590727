//! Finds the flags with which one agent behaves like several sidecars.

use std::collections::{BTreeMap, BTreeSet};

use crate::flags::Flags;
use crate::sidecars::go::{Syntax, normalize};
use crate::sidecars::{Flag, Translation};

/// The `--timeout` of an agent whose controllers each have their own. It then applies only to the
/// calls that ask the driver what it can do, for which all controllers wait.
const SHARED_TIMEOUT: &str = "1m";

/// Each of `sidecars` has one job. The agent gets the socket address of the first sidecar.
pub(super) fn merge(sidecars: &[&Translation]) -> Result<Translation, String> {
    let listens = |it: &&&Translation| {
        ["http-endpoint", "metrics-address"].iter().any(|flag| it.flags.contains_key(flag))
    };
    if sidecars.iter().filter(listens).count() > 1 {
        return Err("each serves its own HTTP port".to_owned());
    }
    let mut flags = BTreeMap::new();
    let mut names: BTreeSet<_> = sidecars.iter().flat_map(|it| it.flags.keys().copied()).collect();
    names.extend(names.contains("kube-api-qps").then_some("kube-api-burst"));
    for name in names {
        let given: Vec<_> = sidecars.iter().filter_map(|it| it.flags.get(name).cloned()).collect();
        // The value in each sidecar that has this flag
        let values = sidecars.iter().filter_map(|sidecar| {
            let flag = Flag::of(sidecar.jobs[0]).find(|flag| flag.agent == name)?;
            Some((flag, sidecar.flags.get(name).map(String::as_str).or(flag.default)))
        });
        let values: Vec<_> = values.collect();
        let positive =
            |value: Option<&str>| value?.parse::<f64>().ok().filter(|number| *number > 0.0);
        let sum: Option<f64> = values.iter().map(|(_, value)| positive(*value)).sum();
        let value = match name {
            "endpoint" | "http-endpoint" | "metrics-address" => given.into_iter().next(),
            "v" => given.into_iter().max_by_key(|level| level.parse::<u32>().ok()),
            "feature-gates" => merge_gates(sidecars)?,
            // The controllers share one rate limit.
            "kube-api-qps" if sum.is_some() => sum.map(|sum| sum.to_string()),
            "kube-api-burst" => sum.map(|sum| (sum as u32).to_string()),
            _ if values.iter().all(|(_, value)| *value == values[0].1) => given.into_iter().next(),
            _ if values.iter().all(|(flag, _)| !flag.own.is_empty()) => {
                for (flag, value) in values {
                    for (own, value) in flag.own.split(',').filter_map(|own| Some((own, value?))) {
                        flags.entry(own).or_insert(value.to_owned());
                    }
                }
                (name == "timeout").then(|| SHARED_TIMEOUT.to_owned())
            }
            _ => return Err(format!("--{} differs", values[0].0.name)),
        };
        flags.extend(value.map(|value| (name, value)));
    }
    let jobs = sidecars.iter().map(|sidecar| sidecar.jobs[0]).collect();
    Ok(Translation { jobs, flags, ..Translation::default() })
}

fn merge_gates(sidecars: &[&Translation]) -> Result<Option<String>, String> {
    let (mut values, mut given) = (BTreeMap::new(), BTreeSet::new());
    for sidecar in sidecars {
        let flags = Flags::parse(&sidecar.arguments(), Syntax::Gnu);
        let own: BTreeMap<_, _> = flags.gates().collect();
        for Flag { name, default, .. } in Flag::of(sidecar.jobs[0]).filter(|it| it.kind == "gate") {
            let value = own.get(name).and_then(|value| normalize("gate", value));
            given.extend(value.as_ref().map(|value| format!("{name}={value}")));
            let value = value.or(default.map(str::to_owned));
            if *values.entry(name).or_insert(value.clone()) != value {
                return Err(format!("the feature gate {name} differs"));
            }
        }
    }
    Ok((!given.is_empty()).then(|| Vec::from_iter(given).join(",")))
}
