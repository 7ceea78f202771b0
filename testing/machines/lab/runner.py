"""Runs the tests of a suite.

A suite is a module with `set_up(kubernetes_version)`, which runs once, and with `test_*` functions.
Its context manager `fixture(name)` provides their argument. Most tests only wait, so several run at
the same time.
"""

import sys
import threading
import time
import traceback
from concurrent.futures import ThreadPoolExecutor

from .shell import log

CONCURRENT_TESTS = 5


def exclusive(test):
    """Marks a test that disturbs the others. Such tests run last, in the order of their file."""
    test.is_exclusive = True
    return test


def select(suite, names):
    """Returns the named tests of a suite by name, or all of them if `names` is empty."""
    tests = {
        name.removeprefix("test_"): test
        for name, test in vars(suite).items()
        if name.startswith("test_")
    }
    if not set(names) <= tests.keys():
        sys.exit(f"unknown test; choose from: {' '.join(tests)}")
    return {name: tests[name] for name in names or tests}


def run_tests(suite, tests):
    """Runs all tests, even after a failure. Returns whether they have passed."""
    failed = []

    def run_test(name):
        threading.current_thread().name = name
        started = time.monotonic()
        try:
            with suite.fixture(name) as argument:
                tests[name](argument)
            log(f"passed in {time.monotonic() - started:.0f} s")
        except Exception:
            log(f"FAILED\n{traceback.format_exc()}")
            failed.append(name)

    last = [name for name, test in tests.items() if hasattr(test, "is_exclusive")]
    with ThreadPoolExecutor(CONCURRENT_TESTS) as pool:
        pool.map(run_test, [name for name in tests if name not in last])
    for name in last:
        run_test(name)

    print(f"{len(tests) - len(failed)} passed, {len(failed)} failed", *failed, flush=True)
    return not failed
