//! Tests when ControllerUnpublishVolume calls the driver. Time is simulated.

use csi_volumes::{Remote, Volume};
use tokio::time::{Instant, sleep};

use super::slow_driver::*;
use super::*;

#[tokio::test(start_paused = true)]
async fn a_detach_overlaps_an_attach_only_if_it_names_another_node() {
    for (node, seconds) in [("node-1", 2), ("", 4)] {
        let driver = SlowDriver::with_volume();
        let service = driver.remote_service();
        attach(&service, "fast/a", "node-1").await.unwrap();
        driver.delay("attach", Duration::from_secs(2));
        driver.delay("detach", Duration::from_secs(2));
        let start = Instant::now();
        tokio::try_join!(detach(&service, node), attach(&service, "fast/a", "node-2")).unwrap();
        assert_eq!(start.elapsed().as_secs(), seconds);
    }
}

#[tokio::test(start_paused = true)]
async fn a_driver_may_clean_up_an_unlisted_attachment_of_a_named_node() {
    for (node, calls) in [("node-1", 1), ("", 0)] {
        let driver = SlowDriver::with_volume();
        detach(&driver.service(), node).await.unwrap();
        assert_eq!(driver.call_count("detach"), calls);
    }
}

#[tokio::test(start_paused = true)]
async fn a_busy_volume_is_detached_after_half_of_the_timeout_if_its_node_is_free() {
    let remote = Remote::default().lag(Duration::ZERO);
    for (remote, expected) in [(remote.clone(), [0, 1]), (remote.one_call_per_node(), [0, 0])] {
        let driver = SlowDriver::default();
        let busy = Volume::finished("fast/a", 0).nodes(["node-1"]).busy(true);
        let other = Volume::finished("b", 0).nodes([""; 0]);
        driver.state().volumes.extend([busy, other].map(|volume| (volume.id.clone(), volume)));
        driver.delay("attach", Duration::from_secs(13));
        let service = driver.service().remote(remote);
        let count_after_6_s = async || {
            sleep(Duration::from_secs(6)).await;
            driver.call_count("detach")
        };
        let count_twice = async { [count_after_6_s().await, count_after_6_s().await] };
        let (_, _, counts) =
            tokio::join!(attach(&service, "b", "node-1"), detach(&service, "node-1"), count_twice);
        assert_eq!(counts, expected);
    }
}
