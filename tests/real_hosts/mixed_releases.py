"""The leader fails or hands over, or a disk hangs, while the members run two releases. `.ci/upgrade` calls this."""

import itertools
import time
from pathlib import Path

from cluster import AGENTS, FOR_EVER, OUTSIDE, TTL_SECONDS, Cluster
from network import CUT, HEALTHY
from processes import TIMEOUT_SECONDS, wait_for
from progress import token_of

LEASE_LOST = 76
# No stop follows a cut. The connections that a healed member had opened are dead for a while,
# and its first election could fail.
FAULTS = ["killed", "stopped", "cut off"]
# More than a repeated message has.
ENTRIES_BEHIND = 300


class MixedCluster:
    """Begins with the old release. One member always keeps it, so that the others can go back."""

    def __init__(self, cluster: Cluster, old: Path, new: Path) -> None:
        self.cluster, self.old, self.new = cluster, old, new
        self.programs = dict.fromkeys(AGENTS, old)
        cluster.start()
        self.holders = [cluster.run(OUTSIDE, f"held/{i}", program=one) for i, one in enumerate([old, new])]
        self.tokens = [token_of(holder) for holder in self.holders]

    def start(self, index: int, program: Path) -> None:
        self.programs[index] = program
        self.cluster.spawn_agent(index, program)
        self.cluster.agents[index].wait_for_output("ready ")
        self.wait_for_all()

    def wait_for_all(self) -> None:
        def are_voters() -> bool:
            status, answer = self.cluster.http[self.cluster.leader()].request("/v1/members")
            members = answer["members"] if status == 200 else []
            return [one["role"] != "learner" and one["behind"] == 0 for one in members] == [True] * len(
                AGENTS
            )

        wait_for("three voters that have caught up", are_voters)

    def restart(self, index: int, program: Path) -> None:
        self.cluster.agents[index].stop()
        self.start(index, program)

    def arrange(self, leading: Path, other_members: int) -> None:
        """Afterwards the leader runs this program, and so many followers run the other one."""
        # On a loaded machine, a restart can cause an election, which any member may win.
        for _ in range(3):
            if self.try_to_arrange(leading, other_members):
                return
        raise AssertionError(f"in three attempts, no member with {leading} stayed the leader")

    def try_to_arrange(self, leading: Path, other_members: int) -> bool:
        other = self.new if leading == self.old else self.old
        wanted = {0: leading, 1: leading, 2: other}
        for index in sorted(AGENTS, key=lambda index: wanted[index] != self.old):
            if self.programs[index] != wanted[index]:
                self.restart(index, wanted[index])
        if self.cluster.leader() == 2:
            self.restart(2, other)
        if other_members == 2 and (leader := self.cluster.leader()) != 2:
            self.restart(1 - leader, other)
        return self.programs[self.cluster.leader()] == leading

    def lose_leader(self, fault: str) -> None:
        cluster = self.cluster
        leader, *followers = cluster.roles()
        name = f"at-the-leader/{next(cluster.numbers)}"
        local = cluster.run(leader, name, program=self.programs[leader])
        token = token_of(local)
        successor = cluster.run(followers[0], name, program=self.programs[followers[0]])
        wait_for("the waiter", lambda: cluster.waiters(leader, name))

        if fault == "killed":
            cluster.agents[leader].kill()
        else:
            cluster.network.set(CUT, [leader])
        end = time.monotonic() + TTL_SECONDS + 1
        for index in followers:
            cluster.acquire(index)
        assert token_of(successor) > token
        assert local.process.wait(TIMEOUT_SECONDS) == LEASE_LOST
        successor.process.communicate(timeout=TIMEOUT_SECONDS)
        # Only renewals by the new leader keep the leases for this long.
        time.sleep(max(0, end - time.monotonic()))

        if fault == "killed":
            self.start(leader, self.programs[leader])
        else:
            cluster.network.set(HEALTHY)
            self.wait_for_all()
        cluster.acquire(leader)
        self.check_holders(leader)

    def hand_over(self) -> None:
        """A leader that stops hands over. One election shows that the successor has understood it."""
        cluster = self.cluster
        leader, *followers = cluster.roles()
        logged = [len(cluster.agents[index].stderr.read_text()) for index in followers]
        term = cluster.term([leader])
        cluster.agents[leader].stop()
        for index, before in zip(followers, logged, strict=True):
            cluster.acquire(index)
            log = cluster.agents[index].stderr.read_text()[before:]
            # The third voter may see the old leader's connection close while the successor still saves its vote.
            if cluster.leader(followers) == index:
                assert "the leader is silent" not in log and "of the leader has closed" not in log, log
            assert cluster.term([index]) == term + 1
        self.start(leader, self.programs[leader])
        self.check_holders(leader)

    def hang_disk(self) -> None:
        """A follower of the other release learns that its replica is behind, and asks the leader for a grant."""
        cluster = self.cluster
        leader, *followers = cluster.roles()
        hung = next(index for index in followers if self.programs[index] != self.programs[leader])
        name = f"beside-a-hung-disk/{next(cluster.numbers)}"
        holder = cluster.run(leader, name, program=self.programs[leader])
        token = token_of(holder)
        waiter = cluster.run(hung, name, program=self.programs[hung])
        wait_for("the waiter", lambda: cluster.waiters(leader, name))
        cluster.slow_disk(hung, FOR_EVER)

        def is_far_behind() -> bool:
            cluster.acquire(leader)
            return int(cluster.status(leader)["applied"] - cluster.status(hung)["applied"]) > ENTRIES_BEHIND

        wait_for("a replica that is behind", is_far_behind)
        holder.process.communicate(timeout=TIMEOUT_SECONDS)
        assert token_of(waiter) > token
        cluster.slow_disk(hung, 0)
        waiter.process.communicate(timeout=TIMEOUT_SECONDS)
        self.wait_for_all()
        self.check_holders(leader)

    def check_holders(self, asked: int) -> None:
        cluster = self.cluster
        for number, (holder, token) in enumerate(zip(self.holders, self.tokens, strict=True)):
            holder.assert_running()
            assert cluster.http[asked].request(f"/v1/holder?name=held/{number}")[1]["token"] == str(token)


def check_loss_of_the_leader(cluster: Cluster, old: Path, new: Path) -> None:
    mixed = MixedCluster(cluster, old, new)
    for leading in [old, new]:
        mixed.arrange(leading, 1)
        mixed.hang_disk()
    print("the disk of a follower hangs: ok", flush=True)
    for leading, other_members, fault in itertools.product([old, new], [1, 2], FAULTS):
        mixed.arrange(leading, other_members)
        if fault == "stopped":
            mixed.hand_over()
        else:
            mixed.lose_leader(fault)
        age = "old" if leading == old else "new"
        print(f"the {age} leader is {fault}, beside {other_members} of the other release: ok", flush=True)
