"""A holder with a `Fence`, in a process that can be killed inside `admit_then`. `file_store.py` sends its commands."""

import sys
from functools import lru_cache, partial
from pathlib import Path

from leasehold import Fence, StaleToken

# A holder keeps its fence open.
open_fence = lru_cache(maxsize=1)(Fence)


def write(folder):
    print("admitted", flush=True)
    Path(folder, "content").write_text(sys.stdin.readline())


while line := sys.stdin.readline():
    command, token, folder = line.rstrip("\n").split(" ", 2)
    fence = open_fence(Path(folder, "fence"))
    try:
        if command == "admit":
            fence.admit(int(token))
        else:
            fence.admit_then(int(token), partial(write, folder))
        print("done", flush=True)
    except StaleToken:
        print("stale", flush=True)
