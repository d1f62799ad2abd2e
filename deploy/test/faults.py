"""The chaos test's faults, each with the errors that it may cause and its recovery time limit."""

from dataclasses import dataclass
from itertools import combinations
from typing import Callable

# A batch that spans several groups returns 207 with any combination of these problem codes.
PARTIAL_FAILURE_CODES = ("deadline-exceeded", "shard-unavailable", "write-outcome-unknown")
PARTIAL_FAILURES = {
    f"207 {'+'.join(codes)}" for count in (1, 2, 3) for codes in combinations(PARTIAL_FAILURE_CODES, count)
}
# Allowed results of a request that involves an unavailable worker.
WORKER_DOWN_ERRORS = frozenset(
    {"503 shard-unavailable", "504 deadline-exceeded", "504 write-outcome-unknown", *PARTIAL_FAILURES}
)
# Allowed results of a request that is in flight on a coordinator when it is killed or paused.
COORDINATOR_KILLED_ERRORS = frozenset({"502 write-outcome-unknown", "connection-lost"})
COORDINATOR_PAUSED_ERRORS = COORDINATOR_KILLED_ERRORS | {"timeout"}
COORDINATOR_RECOVERY_SECONDS = 10
WORKER_RECOVERY_SECONDS = 5
# A full restart includes PostgreSQL's crash recovery, a Raft election and agent registration.
CLUSTER_RECOVERY_SECONDS = 30


@dataclass(frozen=True)
class Fault:
    name: str
    inject: Callable[[], None]
    heal: Callable[[], None]
    duration_seconds: float
    # The groups whose requests may fail. None means all groups.
    affected_groups: frozenset | None = frozenset()
    allowed_errors: frozenset = frozenset()
    # Limit on failed requests, for faults that may affect only the requests in flight.
    max_failures: int | None = None
    # If true, at least one request must fail, to prove that the fault took effect.
    expects_failures: bool = False
    # If set, responses from the affected groups must be this slow, to prove the same.
    expected_latency_seconds: float = 0
    # Recovery time is measured from when these workers are ready again. If there are none, it is
    # measured from the start of the fault.
    recovering_workers: tuple = ()
    max_recovery_seconds: float = COORDINATOR_RECOVERY_SECONDS


def generate_faults(hosts, client_count, short, report_skipped):
    """Yields the faults lazily, because the leader can change after each one.

    `client_count` is the maximum number of requests in flight. `report_skipped` is called with a
    message for the faults that this machine cannot inject.
    """
    yield from coordinator_faults(hosts, client_count, short)
    yield from worker_faults(hosts, short)
    if not short:
        yield from network_faults(hosts, "worker-3", report_skipped)
        # `no-leader` is allowed because a restarted coordinator cannot determine whether API keys
        # are required until it has contact with a leader.
        services = [*hosts.coordinators, *hosts.workers]
        yield Fault(
            "all nodes killed",
            lambda: hosts.control("kill", *services),
            lambda: hosts.control("start", *services),
            3,
            affected_groups=None,
            allowed_errors=WORKER_DOWN_ERRORS | COORDINATOR_PAUSED_ERRORS | {"503 no-leader"},
            expects_failures=True,
            recovering_workers=tuple(hosts.workers),
            max_recovery_seconds=CLUSTER_RECOVERY_SECONDS,
        )


def coordinator_faults(hosts, client_count, short):
    leader = hosts.leader()
    if not short:
        yield Fault(
            "coordinator stopped", lambda: hosts.control("stop", leader), lambda: hosts.control("start", leader), 5
        )
    leader = hosts.leader()
    yield Fault(
        "coordinator killed",
        lambda: hosts.control("kill", leader),
        lambda: hosts.control("start", leader),
        5,
        affected_groups=None,
        allowed_errors=COORDINATOR_KILLED_ERRORS,
        max_failures=client_count,
    )
    leader = hosts.leader()
    yield Fault(
        "coordinator paused",
        lambda: hosts.control("pause", leader),
        lambda: hosts.control("unpause", leader),
        9,
        affected_groups=None,
        allowed_errors=COORDINATOR_PAUSED_ERRORS,
        max_failures=2 * client_count,
        expects_failures=True,
    )


def worker_faults(hosts, short):
    def fault(name, number, inject, heal, duration_seconds):
        worker = f"worker-{number}"
        return Fault(
            name,
            lambda: inject(worker),
            lambda: heal(worker),
            duration_seconds,
            affected_groups=frozenset({f"g{number}"}),
            allowed_errors=WORKER_DOWN_ERRORS,
            expects_failures=True,
            recovering_workers=(worker,),
            max_recovery_seconds=WORKER_RECOVERY_SECONDS,
        )

    def control(command):
        return lambda worker: hosts.control(command, worker)

    yield fault("worker killed", 2, control("kill"), control("start"), 5)
    yield fault("worker isolated", 1, hosts.disconnect, hosts.reconnect, 8)
    if not short:
        yield fault("worker stopped", 1, control("stop"), control("start"), 8)
        yield fault("worker paused", 3, control("pause"), control("unpause"), 8)
        yield fault("PostgreSQL killed", 2, hosts.kill_postgres, lambda _: None, 0.5)


def network_faults(hosts, worker, report_skipped):
    """Yields the faults that use iptables rules in a worker's network namespace."""
    if not hosts.succeeds_in_netns(worker, "iptables", "--list"):
        report_skipped(
            "partial partition, packet loss and delay: they require root, nsenter and iptables on the Docker host"
        )
        return

    def fault(name, inject, heal, duration_seconds, **options):
        groups = frozenset({f"g{worker.removeprefix('worker-')}"})
        return Fault(
            name, inject, heal, duration_seconds, affected_groups=groups, allowed_errors=WORKER_DOWN_ERRORS, **options
        )

    # The partitioned coordinator reports that it is not ready, and the load balancer stops using
    # it. Service must therefore recover before the partition heals.
    peer = hosts.address("coordinator-3")
    yield fault(
        "worker partitioned from one coordinator",
        lambda: hosts.drop_packets(worker, ("INPUT", "--source", peer), ("OUTPUT", "--destination", peer)),
        lambda: hosts.clear_rules(worker),
        15,
        expects_failures=True,
    )

    loss_rule = ("INPUT", "--match", "statistic", "--mode", "random", "--probability", "0.1")
    yield fault(
        "10% packet loss",
        lambda: hosts.drop_packets(worker, loss_rule),
        lambda: hosts.clear_rules(worker),
        8,
        recovering_workers=(worker,),
        max_recovery_seconds=WORKER_RECOVERY_SECONDS,
    )

    if hosts.succeeds_in_netns(
        worker, "iptables", "--append", "OUTPUT", "--out-interface", "none", "--jump", "NFQUEUE"
    ):
        yield fault(
            "200 ms packet delay",
            lambda: hosts.delay_packets(worker, 200),
            lambda: hosts.clear_delay(worker),
            8,
            expected_latency_seconds=0.2,
            recovering_workers=(worker,),
            max_recovery_seconds=WORKER_RECOVERY_SECONDS,
        )
    else:
        report_skipped("200 ms packet delay: the kernel does not support NFQUEUE")
