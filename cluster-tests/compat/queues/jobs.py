"""The job of the Python libraries. Its files are in the working directory."""

import sys
import time
from pathlib import Path


def named(kind):
    """Announces a job of the batch that is being enqueued."""
    name = f"{sys.argv[1]}-{kind}"
    print(name)
    return name


def perform(library, name):
    attempt = Path(f"{library}-{name}")
    if name.endswith("retried") and not attempt.exists():
        attempt.touch()
        raise RuntimeError("the first attempt fails")
    with open(f"{library}.done", "a") as done:
        done.write(f"{name}\n")
    while not Path("proceed").exists():
        time.sleep(0.02)
