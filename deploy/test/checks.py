"""Generic helpers for the container tests: assertions, polling, progress output and signals."""

import contextlib
import signal
import sys
import time

START_TIME = time.monotonic()
# The exit status of a test that did not fail, but that this machine could not run completely.
EXIT_NOT_RUN = 77
passed_checks = []
skipped_checks = []


class CheckFailed(Exception):
    """Raised when a check fails or a wait times out."""


def check(condition, message):
    if not condition:
        raise CheckFailed(message)


def wait_until(condition, timeout_seconds, describe_failure, interval_seconds=0.5):
    """Polls `condition` and returns its first truthy result.

    On timeout, raises CheckFailed with the message that `describe_failure` returns.
    """
    deadline = time.monotonic() + timeout_seconds
    while True:
        result = condition()
        if result:
            return result
        check(time.monotonic() < deadline, f"timed out after {timeout_seconds} s: {describe_failure()}")
        time.sleep(interval_seconds)


def log(text):
    """Prints a line and ignores write errors, so that a closed terminal cannot abort cleanup."""
    with contextlib.suppress(OSError):
        print(text, flush=True)


def step(text):
    elapsed = int(time.monotonic() - START_TIME)
    log(f"-- {text} (after {elapsed // 60}:{elapsed % 60:02})")


def passed(text):
    passed_checks.append(text)
    print(f"   ok: {text}", flush=True)


def skipped(text):
    skipped_checks.append(text)
    print(f"   NOT RUN: {text}", flush=True)


def exit_status():
    """Returns the exit status of a test in which no check failed."""
    return EXIT_NOT_RUN if skipped_checks else 0


def install_signal_handlers():
    """Turns SIGTERM and SIGHUP into SystemExit, so that `finally` blocks can clean up."""
    signal.signal(signal.SIGTERM, exit_on_signal)
    # Under nohup, SIGHUP must stay ignored.
    if signal.getsignal(signal.SIGHUP) != signal.SIG_IGN:
        signal.signal(signal.SIGHUP, exit_on_signal)


def exit_on_signal(*_):
    # A closing terminal may send a second SIGHUP, which would also kill the cleanup commands.
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    sys.exit(1)
