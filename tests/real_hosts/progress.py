"""What must hold during a lasting fault, for each program that reaches a connected majority."""

import time
from concurrent.futures import ThreadPoolExecutor

from cluster import AGENTS, OUTSIDE, TTL_SECONDS, Cluster
from processes import Process, wait_for

PROBE_SECONDS = 2 * TTL_SECONDS
"""Only renewals keep a lease for this long."""
PATIENCE_SECONDS = 40


def token_of(run: Process) -> int:
    return int(run.wait_for_output("\n", PATIENCE_SECONDS))


class Programs:
    """A holder and a watcher at each of these agents, and outside. Create them before the fault."""

    def __init__(self, cluster: Cluster, agents: list[int] = AGENTS, flags: tuple[str, ...] = ()) -> None:
        """The `flags` are for each `run`."""
        self.flags = flags
        self.cluster, self.agents, self.hosts = cluster, agents, [*agents, OUTSIDE]
        self.watchers = [
            cluster.client(host, "watch", "--prefix", "held/", "--current") for host in self.hosts
        ]
        self.holders = {f"held/{host}": cluster.run(host, f"held/{host}", *flags) for host in self.hosts}
        self.tokens = {name: token_of(holder) for name, holder in self.holders.items()}
        self.check_watchers()

    def check(self, acquire_within: float, elections_max: int | None = 0) -> None:
        """Leases stay, free names are granted in time, and the leases of dead holders go to their waiters.

        `elections_max` is for the last part, when the cluster has had time to adapt.
        """
        # Each waiter is on another host than the holder.
        hosts = self.hosts[1:] + self.hosts[:1]
        waiters = {
            name: self.cluster.run(host, name, *self.flags) for name, host in zip(self.holders, hosts, strict=True)
        }
        with ThreadPoolExecutor(len(self.agents)) as pool:
            list(pool.map(lambda agent: self.probe(agent, acquire_within), self.agents))
        for name, waiter in waiters.items():
            waiter.assert_running()
            self.wait_until_queued(name)
            assert not waiter.stdout.read_text(), f"{name} was granted again"
        self.check_holders()

        term = self.cluster.term(self.agents)
        for holder in self.holders.values():
            holder.kill()
        for name, waiter in waiters.items():
            assert token_of(waiter) > self.tokens[name]
            self.holders[name], self.tokens[name] = waiter, token_of(waiter)
        self.check_watchers()
        self.check_holders()
        elections = self.cluster.term(self.agents) - term
        assert elections_max is None or elections <= elections_max, f"the term has grown by {elections}"

    def probe(self, agent: int, within: float) -> None:
        end, times = time.monotonic() + PROBE_SECONDS, []
        while time.monotonic() < end:
            times.append(self.cluster.acquire(agent, within=within))
            time.sleep(0.5)
        print(f"agent-{agent}: {len(times)} acquires, the longest in {max(times):.2f} s")

    def wait_until_queued(self, name: str) -> None:
        wait_for(
            f"the waiter for {name}", lambda: self.cluster.waiters(self.agents[0], name), PATIENCE_SECONDS
        )

    def check_holders(self) -> None:
        for holder in self.holders.values():
            holder.assert_running()

    def check_watchers(self) -> None:
        for watcher in self.watchers:
            for token in self.tokens.values():
                watcher.wait_for_output(str(token), PATIENCE_SECONDS)
