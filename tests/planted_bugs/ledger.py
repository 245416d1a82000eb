"""A replica of a program that books entries in a ledger, and sends a mail for each. verify.sh checks both.

    ledger.py correct | watchdog | unfenced | ignored-loss | cached-leader

Every argument but the first two plants a bug. `watchdog` has no fence, and needs `--restart`.
"""

import signal
import sys
import threading
import time

import leasehold

VARIANTS = ["correct", "watchdog", "unfenced", "ignored-loss", "cached-leader"]


def append(path: str, token: int) -> None:
    with open(path, "a") as file:
        file.write(f"{token}\n")


def book_entry(token: int, fence: leasehold.Fence | None) -> None:
    print(f"computing an entry with token {token}")
    time.sleep(0.2)
    try:
        if fence is None:
            append("ledger", token)
        else:
            fence.admit_then(token, lambda: append("ledger", token))
        print(f"booked an entry with token {token}")
    except leasehold.StaleToken:
        print(f"the ledger has refused token {token}")
    # No fence can stop a mail, so one may be late.
    append("mails", token)


def book_while_held(agent: leasehold.Agent, fence: leasehold.Fence | None, variant: str) -> None:
    with agent.lock("ledger", watchdog=variant == "watchdog") as lease:
        while True:
            try:
                lease.check()
            except leasehold.LeaseLost:
                if variant != "ignored-loss":
                    raise
            book_entry(lease.token, fence)


def book_as_cached_leader(agent: leasehold.Agent, fence: leasehold.Fence) -> None:
    leader_token: int | None = None

    def campaign() -> None:
        nonlocal leader_token
        while True:
            try:
                with agent.election("ledger").campaign(agent.name) as leadership:
                    leader_token = leadership.token  # the bug: nothing resets it
                    leadership.lost.wait()
            except leasehold.Error:
                time.sleep(0.1)

    threading.Thread(target=campaign, daemon=True).start()
    while True:
        if leader_token is None:
            time.sleep(0.1)
        else:
            book_entry(leader_token, fence)


def main(variant: str) -> None:
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    fence = leasehold.Fence("ledger.fence")
    with leasehold.Agent.from_env() as agent:
        if variant == "cached-leader":
            book_as_cached_leader(agent, fence)
        while True:
            try:
                book_while_held(agent, None if variant in ("unfenced", "watchdog") else fence, variant)
            except leasehold.Error as error:
                print(error)


if __name__ == "__main__":
    if len(sys.argv) != 2 or sys.argv[1] not in VARIANTS:
        sys.exit(__doc__)
    main(sys.argv[1])
