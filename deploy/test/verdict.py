"""Evaluates the request log of one fault: failures, availability gaps and recovery time."""

from collections import Counter
from dataclasses import asdict, dataclass

# Longest allowed time without a successful response from a group that the fault does not affect.
MAX_GAP_SECONDS = 5
# Minimum number of successful responses for a meaningful verdict.
MIN_RESPONSES = 20


@dataclass
class Verdict:
    fault: str
    requests: int
    # Number of failed requests, by request kind and result.
    failed: dict
    # Longest time without a successful response from an unaffected group. If the fault affects all
    # groups, all are considered.
    gap_seconds: float
    # None if the cluster did not recover.
    recovery_seconds: float
    max_recovery_seconds: float
    # Anomalies in the stored data.
    anomalies: list
    # Every violated expectation. The list is empty if the test passed.
    problems: list

    def as_json(self):
        return asdict(self)


def evaluate(fault, groups, requests, injected_at, ready_at, anomalies, wrong_responses):
    """Returns the verdict on the `requests` that ended after `injected_at`.

    `ready_at` is the time at which the fault's recovering workers were ready again.
    """
    affected = groups if fault.affected_groups is None else fault.affected_groups
    gap_groups = groups if fault.affected_groups is None else groups - fault.affected_groups
    failed = [request for request in requests if not request.ok]
    unexpected = [
        request for request in failed if not (request.groups & affected and request.result in fault.allowed_errors)
    ]
    since = ready_at if fault.recovering_workers else injected_at
    recovery = recovery_time(requests, affected, since)
    gap = max((longest_gap(requests, group, injected_at) for group in gap_groups), default=0.0)
    problems = [
        f"unexpected failures: {count} x {kind} returned {result}"
        for (kind, result), count in Counter((request.kind, request.result) for request in unexpected).items()
    ]
    if recovery is None:
        problems.append("some requests are still failing")
    elif recovery > fault.max_recovery_seconds:
        problems.append(f"recovery took {recovery:.1f} s, more than {fault.max_recovery_seconds} s")
    if fault.affected_groups is not None and gap > MAX_GAP_SECONDS:
        problems.append(f"an unaffected group did not respond for {gap:.1f} s")
    if fault.max_failures is not None and len(failed) > fault.max_failures:
        problems.append(f"{len(failed)} requests failed, but at most {fault.max_failures} can have been in flight")
    if fault.expects_failures and not failed:
        problems.append("no request failed: the fault had no effect")
    slow = sum(
        request.ok
        and request.groups <= affected
        and request.ended_at - request.started_at >= fault.expected_latency_seconds
        for request in requests
    )
    if fault.expected_latency_seconds and slow < MIN_RESPONSES:
        problems.append(f"only {slow} responses took {fault.expected_latency_seconds} s: the fault had no effect")
    for group in sorted(groups):
        succeeded = sum(request.ok and request.groups == {group} for request in requests)
        if succeeded < MIN_RESPONSES:
            problems.append(f"too few successful requests to {group} for a verdict: {succeeded}")
    problems += [f"{anomaly.kind}: {anomaly.id}: {anomaly.detail}" for anomaly in anomalies] + [
        f"wrong response: {message}" for message in wrong_responses
    ]
    failure_counts = dict(Counter(f"{request.kind} {request.result}" for request in failed))
    return Verdict(
        fault.name,
        len(requests),
        failure_counts,
        gap,
        recovery,
        fault.max_recovery_seconds,
        [asdict(anomaly) for anomaly in anomalies],
        problems,
    )


def recovery_time(requests, groups, since):
    """Returns the seconds from `since` until every group had a success after its last failure.

    The result is 0 if that happened before `since`, and None if a group never recovered.
    """
    recovered_at = since
    for group in groups:
        group_requests = [request for request in requests if group in request.groups]
        last_failure = max((request.started_at for request in group_requests if not request.ok), default=None)
        if last_failure is None:
            continue
        later_successes = [
            request.ended_at for request in group_requests if request.ok and request.started_at >= last_failure
        ]
        if not later_successes:
            return None
        recovered_at = max(recovered_at, min(later_successes))
    return recovered_at - since


def longest_gap(requests, group, since):
    """Returns the longest time without a successful request that involved only `group`.

    The measured period runs from `since` to the end of the last request to any group.
    """
    end = max((request.ended_at for request in requests), default=float("inf"))
    times = [since, *sorted(request.ended_at for request in requests if request.ok and request.groups == {group}), end]
    return max(later - earlier for earlier, later in zip(times, times[1:]))
