"""Commands, waits and paths that the whole lab shares."""

import os
import re
import subprocess
import threading
import time
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
FIXTURES = ROOT / "testing/machines/fixtures"
CACHE = Path(os.environ.get("OXETCD_MACHINES_CACHE", Path.home() / ".cache/oxetcd-machines"))
# The limit for any command or wait. It detects a hang; the bounds on pauses are in client.py.
TIMEOUT_SECONDS = 360


def run(command, check=True, timeout=TIMEOUT_SECONDS, input="", **options):
    """Runs a bash script or a list of arguments. With `check`, a failure fails the test."""
    argv = ["bash", "-eo", "pipefail", "-c", command] if isinstance(command, str) else command
    done = subprocess.run(
        argv, capture_output=True, text=True, timeout=timeout, input=input, **options
    )
    assert done.returncode == 0 or not check, f"{command}\n{done.stdout}{done.stderr}"
    return done


def wait_until(what, condition, timeout=TIMEOUT_SECONDS):
    """Polls `condition`, and returns its first true result."""
    deadline = time.monotonic() + timeout
    while not (result := condition()):
        assert time.monotonic() < deadline, f"timed out waiting for {what}"
        time.sleep(1)
    return result


def log(text):
    print(f"{time.strftime('%T')} [{threading.current_thread().name}] {text}\n", end="", flush=True)


def code_blocks(page, language):
    return re.findall(f"```{language}\n(.*?)\n```", (ROOT / page).read_text(), re.DOTALL)


def documented(page, text, language="sh"):
    """Returns the only code block of a page that contains `text`, with one line per command."""
    [block] = [block for block in code_blocks(page, language) if text in block]
    return block.replace("\\\n", "")
