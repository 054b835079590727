"""Injects faults into the controllers, the driver and their connections to the API servers.

Each fault in `plan.FAULTS` is a method of `Faults`.
"""

import random
import signal
import time
from collections.abc import Callable
from functools import partial

from controllers import outage, webhook
from controllers.api import PORTS, Json
from controllers.history import preferred_zone
from controllers.storage import Call, DriverError
from controllers.view import PVC, uid
from controllers.world import TIMEOUT, Replica, World

# Error responses that a load balancer in front of the API server could send: the status, content type and body
GATEWAY_ERRORS = [
    (404, "text/html", "<html><body><h1>404 Not Found</h1></body></html>"),
    (404, "text/plain", "default backend - 404"),
    (404, "application/json", '{"message": "no route matched", "code": 404}'),
    (502, "text/html", "<html><body><h1>502 Bad Gateway</h1></body></html>"),
    (503, "application/json", '{"error": "no healthy upstream"}'),
]
# The gRPC codes after which the caller cannot know whether the call had an effect
UNKNOWN_OUTCOMES = ["DEADLINE_EXCEEDED", "UNAVAILABLE", "ABORTED", "CANCELLED"]
NEEDS_QUOTA = {"CreateVolume", "CreateSnapshot", "ControllerPublishVolume", "ControllerExpandVolume"}
# One fault makes a replica's driver report that it is not ready, so that the other replica must take over all Leases.
# The fault ends this many seconds after the takeover.
UNREADY_AFTER_HANDOVER = 10
# One check creates many PVCs at once and makes their provisioning fail. The names of these PVCs have this prefix.
BURST = "burst-"


class Faults:
    def __init__(self, world: World, check: Callable[[Call], None]) -> None:
        """Connects the fault injection to each simulated driver, and starts an admission webhook if one is needed.

        `check` is called with each CSI call, just before the call takes effect in the simulated storage.
        """
        plan = world.plan
        self.world, self.plan, self._check = world, plan, check
        self.rng = random.Random(f"faults {world.plan.seed}")
        self.count = 0
        # The replica whose driver stays unready until the other replica has taken over all Leases
        self.unready: Replica | None = None
        self.has_lost_etcd = False
        # The names of the disks and snapshots for which a CSI call is running
        self.busy: set[str] = set()
        self._call_rng = random.Random(f"calls {world.plan.seed}")
        # Maps each replica's name to the settings of its active faults, such as `[{"Delay": 4}, {"Unready": True}]`.
        # The proxy in front of the API servers (`Gateway`) injects the API faults, and `_intercept` injects the faults
        # of CSI calls.
        self._active: dict[str, list[Json]] = {name: [] for name in world.replicas}
        self._breaks = dict.fromkeys(world.replicas, 0)
        self._end_unreadiness: Callable[[], None] = lambda: None
        for replica in world.replicas.values():
            replica.driver.intercept = partial(self._intercept, replica)
        self.burst_fails_in = plan.burst_fails_in
        self._is_webhook_dead = False
        if plan.webhook_dies or plan.webhook_stamps or plan.burst_fails_in or "slow_webhook" in plan.faults:
            hook = webhook.serve(world.namespace, self._review)
            world.create_fixture("MutatingWebhookConfiguration", "policy", webhooks=[hook])

    def inject(self) -> None:
        if self.plan.faults:
            [fault] = self.rng.choices(list(self.plan.faults), list(self.plan.faults.values()))
            getattr(self, fault)(self._choose_replica())
            self.count += 1

    def begin_lasting_faults(self) -> None:
        if self.plan.stays_slow:
            delay = round(self.rng.uniform(0.3, 1.2), 1)
            for replica in self.world.replicas.values():
                self._begin(replica, "the API servers stay slow", {"LastingDelay": delay})
        if self.plan.stays_unready:
            self.unready = self._choose_replica()
            self._end_unreadiness = self._begin(self.unready, "the driver stays unready", {"Unready": True})
        if self.plan.webhook_dies:
            self._is_webhook_dead = True
            self.world.history.note("fault   the webhook no longer responds for new objects", is_general=True)
            self.world.history.disturb("")
        if self.plan.loses_etcd:
            outage.request(self.plan.seed)

    def step(self) -> None:
        """Advances two long-lasting faults. The test's main loop calls this method repeatedly.

        The etcd outage: while the second API server cannot reach etcd, new connections go to the first API server.

        The unready driver: the driver becomes ready again `UNREADY_AFTER_HANDOVER` seconds after the other replica has
        taken over all Leases.
        """
        world = self.world
        if not self.plan.loses_etcd:
            world.gateway.use_servers(outage.usable_servers())
        elif not self.has_lost_etcd and outage.CUT.exists():
            self.has_lost_etcd = True
            world.gateway.use_servers(PORTS[:1], keeps_connections=True)
            world.history.note("fault   server 2 has lost etcd, and gets no new connections", is_general=True)
            world.history.disturb("")
        if self.unready and not self.unready_roles():
            since = max(world.gateway.terms[role][-1].began for role in world.roles)
            if time.monotonic() > since + UNREADY_AFTER_HANDOVER:
                self.unready = None
                self._end_unreadiness()

    def unready_roles(self) -> list[str]:
        """Returns the controllers, such as "attacher", whose Lease the healthy replica still has to take over.

        The list is empty unless the test currently keeps a driver unready (see `self.unready`).
        """
        unready = self.unready
        return [role for role in self.world.roles if unready and self.world.gateway.leader(role) in ("", unready.name)]

    def late_watches(self, replica: Replica) -> None:
        self._inject_temporarily(replica, "late watches", {"WatchDelay": self.rng.choice([0.5, 2, 6])})

    def stalled_watches(self, replica: Replica) -> None:
        self._inject_temporarily(replica, "stalled watches", {"Stalled": True})

    def broken_watches(self, replica: Replica) -> None:
        self._breaks[replica.name] += 1
        self._inject_temporarily(replica, "broken watches", {}, 0)

    def lost_responses(self, replica: Replica) -> None:
        settings = {"LossRate": self.rng.choice([0.2, 0.5, 1]), "SparesLeases": self.rng.random() < 0.7}
        self._inject_temporarily(replica, "lost responses", settings)

    def gateway_errors(self, replica: Replica) -> None:
        settings: Json = dict(zip(("ErrorStatus", "ErrorType", "ErrorBody"), self.rng.choice(GATEWAY_ERRORS)))
        settings |= {"ErrorRate": self.rng.choice([0.2, 0.5, 1]), "SparesLeases": self.rng.random() < 0.7}
        self._inject_temporarily(replica, "gateway errors", settings)

    def slow_server(self, replica: Replica) -> None:
        self._inject_temporarily(replica, "slow API servers", {"Delay": self.rng.choice([0.5, 1.5, 4, 12])})

    def slow_webhook(self, _: Replica) -> None:
        settings, seconds = {"WebhookDelay": self.rng.choice([1, 4, 12])}, self.rng.choice([2, 5, 10])
        for replica in self.world.replicas.values():
            self._inject_temporarily(replica, "a slow webhook", settings, seconds)
            # Record that the replica is affected for `WebhookDelay` seconds longer than the fault lasts. An API write
            # that starts just before the fault ends still waits for the whole delay.
            self.world.history.disturb(replica.name).ended = time.monotonic() + seconds + settings["WebhookDelay"]

    def driver_timeouts(self, replica: Replica) -> None:
        self._inject_temporarily(replica, "driver timeouts", {"TimeoutRate": self.rng.choice([0.3, 1])})

    def driver_errors(self, replica: Replica) -> None:
        if self.rng.random() < 0.5:
            self._inject_temporarily(replica, "driver errors", {"FailureRate": self.rng.choice([0.3, 1])})
            return
        for each in self.world.replicas.values():
            self._inject_temporarily(each, "the storage is over its quota", {"OverQuota": True}, 20)

    def driver_not_ready(self, replica: Replica) -> None:
        self._inject_temporarily(replica, "the driver is not ready", {"Unready": True})

    def kill_driver(self, replica: Replica) -> None:
        replica.driver_kills.append(time.monotonic())
        self._inject_temporarily(replica, "the driver is killed", {"Killed": True}, self.rng.choice([0.5, 3, 14]))

    def kill_controllers(self, replica: Replica) -> None:
        number = self.rng.choice([signal.SIGKILL, signal.SIGKILL, signal.SIGTERM])
        containers = self.rng.choice([replica.pod.containers, [self.rng.choice(replica.pod.containers)]])
        self._inject_temporarily(
            replica, f"{number.name} for {', '.join(container.log.stem for container in containers)}", {}, 0
        )
        for container in containers:
            container.kill(number)

    def _choose_replica(self) -> Replica:
        """Chooses the replica that gets a fault. It prefers a replica that holds a Lease."""
        leader = self.world.replicas.get(self.world.gateway.leader(self.rng.choice(self.world.roles)))
        anyone = self.rng.choice(list(self.world.replicas.values()))
        return leader if self.rng.random() < 0.8 and leader else anyone

    def _inject_temporarily(self, replica: Replica, what: str, settings: Json, seconds: float | None = None) -> None:
        seconds = self.rng.choice([2, 5, 10, 20]) if seconds is None else seconds
        self.world.schedule(seconds, self._begin(replica, what, settings))

    def _begin(self, replica: Replica, what: str, settings: Json) -> Callable[[], None]:
        """Starts a fault on a replica, and returns a function that ends the fault."""
        history, active = self.world.history, self._active[replica.name]
        shown = " ".join(f"{key}={value}" for key, value in settings.items() if key != "ErrorBody")
        history.note(f"fault   {replica.name}: {what} {shown}", is_general=True)
        disturbance = history.disturb(replica.name)
        active.append(settings)
        self._apply(replica)

        def end() -> None:
            active.remove(settings)
            self._apply(replica)
            disturbance.ended = time.monotonic()
            if settings:
                history.note(f"fault   {replica.name}: end of: {what}", is_general=True)

        return end

    def _settings(self, replica: Replica) -> Json:
        return {key: value for settings in list(self._active[replica.name]) for key, value in settings.items()}

    def _apply(self, replica: Replica) -> None:
        settings = self._settings(replica)
        delay = max(settings.get("Delay", 0), settings.get("LastingDelay", 0))
        self.world.gateway.set_faults(replica.name, settings | {"Delay": delay, "Breaks": self._breaks[replica.name]})
        replica.driver.is_ready = "Unready" not in settings
        if "Killed" in settings:
            replica.driver.stop()
        else:
            replica.driver.start()

    def _review(self, request: Json) -> Json:
        if self._fails_in("webhook", request["name"]):
            time.sleep(webhook.TIMEOUT - 5)
            return webhook.REFUSAL
        if self._is_webhook_dead and request["operation"] == "CREATE":
            time.sleep(webhook.TIMEOUT + 1)
        time.sleep(max(self._settings(replica).get("WebhookDelay", 0) for replica in self.world.replicas.values()))
        return webhook.stamp(request) if self.plan.webhook_stamps else {}

    def _fails_in(self, part: str, volume_name: str) -> bool:
        return self.burst_fails_in == part and any(
            f"pvc-{uid(pvc)}" == volume_name and pvc["metadata"]["name"].startswith(BURST)
            for pvc in self.world.view.all(PVC)
        )

    def _intercept(self, replica: Replica, call: Call, carry_out: Callable[[], Json]) -> Json:
        """Handles a CSI call, and adds the errors and delays that the test currently injects into this driver.

        The call fails with ABORTED if another call is already changing the same disk or snapshot. The CSI specification
        suggests this behaviour.
        """
        storage, request = self.world.storage, call.request
        if not replica.driver.is_ready:
            raise DriverError("UNAVAILABLE", "the driver is not ready")
        if call.method.startswith(("List", "Get")):
            return self._apply_with_faults(replica, call, carry_out, may_fail_finally=True)
        with storage.lock:
            target = storage.disks.get(request.get("volume_id", "")) or storage.snapshots.get(
                request.get("snapshot_id", "")
            )
            name = request.get("name") or (target.name if target else "")
            exists = any(item.name == name for item in (*storage.disks.values(), *storage.snapshots.values()))
            hangs = call.method == "CreateVolume" and not exists and self.world.is_dead(preferred_zone(call))
            hangs |= self._fails_in("driver", name)
            if name in self.busy:
                raise DriverError("ABORTED", f"another call is running for {name}")
            if name and not hangs:
                self.busy.add(name)
        if hangs:
            time.sleep(TIMEOUT + 0.5)
            raise DriverError("DEADLINE_EXCEEDED", "no response from the node")
        try:
            # `may_fail_finally` allows injected errors, such as INTERNAL, that tell the caller that nothing was
            # created. Forbid these errors if CreateVolume or CreateSnapshot is retried and the disk or snapshot already
            # exists. The caller would otherwise believe that there is nothing to clean up.
            return self._apply_with_faults(
                replica, call, carry_out, may_fail_finally=not (exists and "name" in request)
            )
        finally:
            self.busy.discard(name)

    def _apply_with_faults(
        self, replica: Replica, call: Call, carry_out: Callable[[], Json], may_fail_finally: bool
    ) -> Json:
        rng, settings = self._call_rng, self._settings(replica)
        times_out, fails = (rng.random() < settings.get(rate, 0) for rate in ("TimeoutRate", "FailureRate"))
        fails |= "OverQuota" in settings and call.method in NEEDS_QUOTA
        duration = TIMEOUT + rng.uniform(0.2, 3) if times_out else rng.uniform(0, self.plan.latency)
        before = rng.uniform(0, duration)
        has_effect = not (times_out or fails) or rng.random() < 0.5
        time.sleep(before)
        response = {}
        if has_effect:
            self._check(call)
            response = carry_out()
        time.sleep(duration - before)
        if times_out:
            raise DriverError("DEADLINE_EXCEEDED", "injected timeout")
        if fails:
            final = ["INTERNAL", "INTERNAL", "RESOURCE_EXHAUSTED"] if may_fail_finally and not has_effect else []
            raise DriverError(rng.choice(UNKNOWN_OUTCOMES + final), "injected error")
        return response
