//! Tests that killing the driver at a random moment loses no data and leaves nothing behind.

use std::io::Write;

use tokio::time::sleep;

use super::*;

/// Retries a CSI call until it succeeds, as Kubernetes does. If the time `$kill_at` arrives first,
/// the macro kills and restarts the driver once, and continues to retry.
macro_rules! retry_with_crash {
    ($node:ident, $kill_at:ident, $call:expr) => {{
        let start = Instant::now();
        loop {
            let now = Instant::now();
            let wait =
                $kill_at.map_or(TIMEOUT, |time: Instant| time.saturating_duration_since(now));
            let result = tokio::select! {
                result = $call => Some(result),
                () = sleep(wait) => None,
            };
            match result {
                Some(Ok(value)) => break value,
                Some(Err(error)) => {
                    assert!(start.elapsed() < TIMEOUT, "{error}");
                    sleep(Duration::from_millis(5)).await;
                }
                None => {
                    assert!($kill_at.take().is_some(), "a call hangs");
                    $node.kill();
                    $node.restart();
                }
            }
        }
    }};
}

/// Creates, mounts, snapshots and deletes a volume in each of 50 rounds, and kills the driver at a
/// random time in each round. The environment variable `CRASHES` sets another number of rounds.
#[tokio::test]
#[ignore = "needs root"]
async fn a_crash_at_a_random_time_loses_no_data_and_leaks_no_mount_device_or_file() {
    let rounds = env::var("CRASHES").map_or(50, |rounds| rounds.parse().unwrap());
    let mut node = TestNode::start().await;
    let target = node.path("target");
    // The duration of a round adapts to the machine, so that the kills hit every step.
    let mut duration = Duration::from_millis(300);
    let mut random = fastrand::Rng::with_seed(1);
    for round in 0..rounds {
        let start = Instant::now();
        // The first kill comes at once, so that even the fastest machine sees a crash.
        let delay = if round == 0 { Duration::ZERO } else { duration.mul_f64(random.f64()) };
        let mut kill_at = Some(start + delay);
        let request = || create_request(&format!("pvc-{round}"), 32 * MIB, mount_capability(""));
        let volume = retry_with_crash!(node, kill_at, node.create(request()));
        retry_with_crash!(node, kill_at, node.stage(&volume, mount_capability("")));
        retry_with_crash!(
            node,
            kill_at,
            node.publish(&volume, mount_capability(""), &target, false)
        );
        let text = format!("round {round}");
        let mut file = fs::File::create(format!("{target}/file")).unwrap();
        file.write_all(text.as_bytes()).unwrap();
        file.sync_all().unwrap();
        drop(file);
        let snapshot = retry_with_crash!(node, kill_at, node.snapshot(&volume, "snapshot"));
        // This write hangs if the filesystem is still frozen.
        fs::write(format!("{target}/other"), "text").unwrap();
        retry_with_crash!(node, kill_at, node.delete_snapshot(&snapshot));
        retry_with_crash!(node, kill_at, node.unpublish(&volume, &target));
        retry_with_crash!(node, kill_at, node.unstage(&volume));

        retry_with_crash!(node, kill_at, node.stage(&volume, mount_capability("")));
        let file = format!("{}/file", node.staging_path(&volume));
        assert_eq!(fs::read_to_string(file).unwrap(), text);
        retry_with_crash!(node, kill_at, node.unstage(&volume));
        retry_with_crash!(node, kill_at, node.delete(&volume));
        if kill_at.is_some() {
            assert!(round > 0, "the driver was not killed");
            duration = start.elapsed();
        }
        assert_eq!(node.mounts(), [""; 0], "round {round}");
        assert_eq!(node.devices(), [""; 0], "round {round}");
        assert_eq!(node.files(), [""; 0], "round {round}");
    }
}
