"""Times each feature through each interface, at its usual size and at a large one, and prints a Markdown table.

`benches/features/run` starts it. Each feature and interface gets a process and a cluster of its own, so nothing that
one leaves behind slows the next.
"""

import argparse
import multiprocessing
import os
import signal
import sys
import tempfile
import time
from contextlib import ExitStack, suppress
from multiprocessing.connection import Connection
from pathlib import Path

from callers import CALLERS, Caller, Site
from features import FEATURES, Feature

# A time is marked if it grows this many times as much as its job. Less can be noise.
GROWTH_MAX = 2
# For both sizes of one feature and interface, with their set-up.
SECONDS_MAX = 90

Times = list[list[float]]
"""For each size, the seconds of each of a feature's figures."""


def measure_here(built: Path, folder: Path, feature: Feature, kind: type[Caller], result: Connection) -> None:
    # The parent kills this group, which is faster than a release of all leases.
    os.setpgid(0, 0)
    with ExitStack() as stack:
        caller = kind(Site(stack, folder, built))
        for size in feature.sizes:
            result.send(feature.measure(caller, size))
        signal.pause()


def measure(built: Path, feature: Feature, kind: type[Caller]) -> Times:
    """Lacks the sizes that have failed or taken too long."""
    times: Times = []
    results, result = multiprocessing.Pipe(duplex=False)
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder, results:
        arguments = (built, Path(folder), feature, kind, result)
        process = multiprocessing.get_context("fork").Process(target=measure_here, args=arguments)
        process.start()
        result.close()

        end = time.monotonic() + SECONDS_MAX
        try:
            with suppress(EOFError):
                while len(times) < len(feature.sizes) and results.poll(end - time.monotonic()):
                    times.append(results.recv())
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.join()
    return times


def cell(feature: Feature, times: Times | None, size: int, figure: int) -> str:
    """`size` and `figure` are positions in `times`."""
    if times is None:
        return ""
    if size >= len(times):
        return "fails"

    seconds = times[size][figure]
    job_growth = feature.sizes[size] / feature.sizes[0] if feature.grows else 1
    limit = feature.limit(times[size], figure)
    is_marked = seconds > (GROWTH_MAX * job_growth * times[0][figure] if limit is None else limit)

    ms = seconds * 1000
    text = f"{ms:,.{0 if ms >= 10 else 1 if ms >= 1 else 2}f}"
    return f"**{text}**" if is_marked else text


def main() -> None:
    parser = argparse.ArgumentParser(prog="benches/features/run", description=__doc__.splitlines()[0])
    parser.add_argument("built", type=Path, help=argparse.SUPPRESS)
    parser.add_argument("words", nargs="*", metavar="WORD", help="only the features with one of these in their title")
    parser.add_argument("--only", action="append", choices=[kind.title for kind in CALLERS], help="only this column")
    parser.add_argument("--usual", action="store_true", help="only the usual sizes")
    options = parser.parse_intermixed_args()

    kinds = [kind for kind in CALLERS if not options.only or kind.title in options.only]
    features = [one for one in FEATURES if any(word in " ".join(one.titles) for word in options.words or [""])]
    if not features:
        parser.error("no feature has one of these words; `features.py` has the titles")

    # Without a handler, the process of a measurement would outlive this one.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    began = time.monotonic()
    cells: list[str] = []
    print(f"| ms | N | {' | '.join(kind.title for kind in kinds)} |\n|{' --- |' * (len(kinds) + 2)}", flush=True)
    for feature in features:
        if options.usual:
            feature = feature._replace(sizes=feature.sizes[:1])
        columns = [measure(options.built, feature, kind) if issubclass(kind, feature.kinds) else None for kind in kinds]

        for figure, title in enumerate(feature.titles):
            for at, size in enumerate(feature.sizes):
                row = [cell(feature, times, at, figure) for times in columns]
                print(f"| {'' if at else title} | {size:,} | {' | '.join(row)} |", flush=True)
                cells += row

    marked, failed = sum("*" in text for text in cells), cells.count("fails")
    print(f"\n{marked} marked, {failed} failed; {time.monotonic() - began:.0f} s at a load of {os.getloadavg()[1]:.1f}")
    sys.exit(failed > 0)


if __name__ == "__main__":
    main()
