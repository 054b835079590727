//! Runs the example's driver on a simulated cloud with random faults, and calls it as the sidecars
//! do.
//!
//! The cloud is slow, shows changes late, shows older states again, loses responses, returns 429,
//! hangs and fails. Meanwhile calls overlap, and the driver is killed. Zones are full, secrets are
//! wrong, machines are deleted, and an *operator* (a human administrator) imports and renames
//! volumes.
//!
//! The test checks these invariants:
//!
//! - Each name has one volume or snapshot.
//! - Nothing that is in use is detached or deleted.
//! - Each leak is reported.
//! - Work makes progress after the faults have stopped.
//! - Error codes follow the CSI specification.
//!
//! Time is simulated, so a seed always gives the same history. By default, 50 seeds run. To run
//! more:
//!
//! `CLOUD_SEEDS=1-10000 cargo test --release -p csi-volumes random`

mod api;
mod backend;
#[path = "../examples/cloud/controller.rs"]
mod controller;
mod plain_driver;
mod plan;
mod provisioning;
mod sidecars;
mod users;

use std::collections::BTreeMap;
use std::sync::Arc;

use csi_volumes::Remote;

use self::backend::{FiredFaults, SimulatedCloud, Violation};
use self::plan::FaultPlan;
use self::sidecars::{Sidecars, StartDriver};

const DEFAULT_SEEDS: &str = "1-50";

#[test]
fn the_example_cloud_driver_violates_no_invariant_in_a_simulation_with_random_faults() {
    check_all_seeds(FaultPlan::from_seed, |cloud, plan| {
        let remote = Remote::default().lag(plan.declared_lag());
        Arc::new(cloud.service(if plan.locks_servers {
            remote.one_call_per_node()
        } else {
            remote
        }))
    });
}

#[test]
fn a_minimal_driver_violates_no_invariant_in_a_random_simulation_of_a_slow_cloud() {
    check_all_seeds(
        |seed| FaultPlan::from_seed(seed).without_remote_faults(),
        |cloud, _| Arc::new(plain_driver::service(cloud)),
    );
}

/// Runs the cloud simulation for each random seed, and panics if any run violates an invariant. For
/// each violated invariant, prints the event log of one simplified run.
fn check_all_seeds(plan_for_seed: fn(u64) -> FaultPlan, start: StartDriver) {
    let seeds = std::env::var("CLOUD_SEEDS").unwrap_or_else(|_| DEFAULT_SEEDS.to_owned());
    let (first, last) = seeds.split_once('-').unwrap_or((&seeds, &seeds));
    let mut failures = BTreeMap::<_, Vec<u64>>::new();
    let mut faults = FiredFaults::new();
    for seed in first.parse().unwrap()..=last.parse().unwrap() {
        let Err(violation) = run_plan(&plan_for_seed(seed), start, &mut faults) else { continue };
        let seeds = failures.entry(violation.invariant).or_default();
        seeds.push(seed);
        if seeds.len() == 1 {
            let (plan, violation) = shrink(plan_for_seed(seed), violation, start);
            println!("{}\n{plan:?}\n{}\n", violation.history.join("\n"), violation.invariant);
        }
    }
    let summary = failures.iter().map(|(invariant, seeds)| {
        format!("{invariant}: {} seeds, such as {:?}", seeds.len(), &seeds[..seeds.len().min(5)])
    });
    assert!(failures.is_empty(), "{}", Vec::from_iter(summary).join("\n"));
    // A few chosen seeds cannot reach every fault.
    if seeds == DEFAULT_SEEDS {
        for (place, has_fired) in faults {
            assert!(has_fired, "the fault at {place} never fired");
        }
    }
}

/// Runs one simulation of the driver and the cloud with the faults in `plan`. The error is the
/// first invariant that the run violates.
fn run_plan(
    plan: &FaultPlan,
    start: StartDriver,
    faults: &mut FiredFaults,
) -> Result<(), Violation> {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    runtime.enable_time().start_paused(true).build().unwrap().block_on(async {
        let backend = SimulatedCloud::new(plan);
        let sidecars = Sidecars::new(backend.clone(), plan.clone(), start);
        users::run(&sidecars).await;
        backend.add_faults_to(faults);
        backend.take_violation()
    })
}

/// Simplifies a failing plan: removes faults and PVCs as long as the same invariant is still
/// violated.
fn shrink(plan: FaultPlan, violation: Violation, start: StartDriver) -> (FaultPlan, Violation) {
    for simpler in plan.simpler_plans() {
        if let Err(simpler_violation) = run_plan(&simpler, start, &mut FiredFaults::new())
            && simpler_violation.invariant == violation.invariant
        {
            return shrink(simpler, simpler_violation, start);
        }
    }
    (plan, violation)
}
