"""Three replicas of a program on hosts of their own, with a secret, a name server and default settings."""

import json
import os
import signal
import subprocess
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path

from network import Network
from output import Output
from processes import TIMEOUT_SECONDS, Process, clean_environment, wait_for
from programs import Program

HOSTS, OUTSIDE = [0, 1, 2], 3
PORT = 7100
DNS_NAME = "app.test"
PROGRESS_SECONDS = 5

# The shell is process 1, so the end of the command ends all other processes, such as the agent of `per_host`.
CONTAINER = """
exec >&2
hostname "$0"
cd "$FOLDER"
for file in resolv.conf nsswitch.conf; do mount --bind $file /etc/$file; done
exec unshare --pid --fork --kill-child --mount-proc sh -c '"$@"; code=$?; echo "exited with $code"; exit $code' sh "$@"
"""


class Container(Process):
    """One start of a command, on a host of the fleet."""

    def __init__(self, fleet: "Fleet", host: int, hostname: str, command: list[str], variables: dict[str, str]):
        starts = sum(name.startswith(hostname) for name in fleet.output.readers)
        self.host, self.hostname, self.name = host, hostname, f"{hostname}.{starts + 1}"
        wrapper = ["unshare", "--mount", "--uts", "sh", "-ec", CONTAINER, hostname]
        variables = variables | {"LEASEHOLD_SECRET": fleet.secret, "FOLDER": str(fleet.folder), "NO_COLOR": "1"}
        # gunicorn has a socket there.
        variables["HOME"] = str(fleet.folder / hostname)
        os.makedirs(variables["HOME"], exist_ok=True)

        fleet.output.note(f"starting {self.name}")
        with fleet.output.open(self.name) as output:
            place = {"host": fleet.network.hosts[host], "variables": variables, "pipe": output.fileno()}
            super().__init__(fleet.stack, fleet.folder / hostname, *wrapper, *command, **place)

    def wait_for_handler(self, number: signal.Signals = signal.SIGTERM) -> int:
        """Waits until the command has got far enough to handle the signal. Returns its process id."""

        def first_child(pid: int) -> int:
            return int(Path(f"/proc/{pid}/task/{pid}/children").read_text().split()[0])

        def find() -> int | None:
            self.assert_running()
            with suppress(IndexError, OSError):
                pid = first_child(first_child(self.process.pid))
                handled = int(Path(f"/proc/{pid}/status").read_text().split("SigCgt:")[1].split()[0], 16)
                if handled & 1 << number - 1:
                    return pid
            return None

        return wait_for(f"the start of {self.name}", find)


class Fleet:
    """The replicas are the members, or clients of an agent on a fourth host. The `ExitStack` ends everything."""

    def __init__(self, stack: ExitStack, folder: Path, output: Output, program: Program, role: str) -> None:
        self.stack, self.folder, self.output, self.program = stack, folder, output, program
        self.has_clients = role == "clients"
        self.network = Network(stack, len(HOSTS) + 1)
        self.leasehold = os.environ["LEASEHOLD_PROGRAM"]
        self.secret = subprocess.check_output([self.leasehold, "secret"], text=True).strip()
        self.agent_hosts = [OUTSIDE] if self.has_clients else HOSTS
        self.addresses = ",".join(f"{self.network.hosts[host].address}:{PORT}" for host in self.agent_hosts)
        self.replicas: dict[int, Container] = {}
        """Those that run, by their hosts."""

        settings = {
            "resolv.conf": f"nameserver {self.network.hosts[OUTSIDE].address}\n",
            "nsswitch.conf": "hosts: dns\n",
            "records": "",
        }
        for name, text in (settings | program.files).items():
            (folder / name).write_text(text)

        flags = ["--no-daemon", "--conf-file=", "--no-resolv", "--no-hosts", "--local=/#/"]
        flags.append(f"--addn-hosts={folder}/records")
        self.dns = Process(stack, folder / "dns", "dnsmasq", *flags, host=self.network.hosts[OUTSIDE])
        self.dns.wait_for_log("read", "records")

    def list_in_dns(self, host: int) -> None:
        self.output.note(f"DNS lists host {host}")
        with (self.folder / "records").open("a") as records:
            records.write(f"{self.network.hosts[host].address} {DNS_NAME}\n")
        self.dns.process.send_signal(signal.SIGHUP)

    def start_agent(self) -> None:
        command = [self.leasehold, "agent", f"--listen={self.addresses}", f"--founder={self.addresses}"]
        Container(self, OUTSIDE, "agent", command, {})

    def start(self, host: int) -> None:
        if self.has_clients:
            variables = {"LEASEHOLD_CONNECT": f"{DNS_NAME}:{PORT}"}
        else:
            variables = {"LEASEHOLD_DISCOVER": f"{DNS_NAME}:{PORT}", "LEASEHOLD_EXPECT": "3"}
        if self.program.has_data_directory:
            variables["LEASEHOLD_DATA_DIR"] = str(self.folder / f"data-{host}")
        self.replicas[host] = Container(self, host, f"replica-{host}", self.program.command, variables)

    def stop(self, host: int, number: signal.Signals, exit_code: int = 0) -> None:
        """The exit code is that after SIGTERM."""
        replica = self.replicas.pop(host)
        pid = replica.wait_for_handler()
        self.output.note(f"{number.name} to {replica.name}")
        os.kill(pid, number)

        def has_exited() -> bool:
            self.output.check()
            return replica.process.poll() is not None

        wait_for(f"the exit of {replica.name}", has_exited)
        code = replica.process.returncode
        self.output.readers[replica.name].join()
        assert number == signal.SIGKILL or code == exit_code, f"{replica.name} has exited with {code}"

    def ask(self, *arguments: str) -> str:
        """Runs the command line from outside, until it succeeds. It doesn't depend on DNS."""
        variables = clean_environment() | {"LEASEHOLD_SECRET": self.secret, "LEASEHOLD_CONNECT": self.addresses}

        def run() -> subprocess.CompletedProcess[str] | None:
            command = [self.leasehold, *arguments]
            done = subprocess.run(command, env=variables, capture_output=True, text=True, timeout=TIMEOUT_SECONDS)
            if done.returncode == 0:
                return done
            self.output.note(f"`leasehold {arguments[0]}` has failed: {done.stderr.strip()}")
            # The handshakes of each attempt take processor time from the agents.
            time.sleep(1)
            return None

        return wait_for(f"`leasehold {arguments[0]}`", lambda: self.network.hosts[OUTSIDE].call(run)).stdout

    def wait_for_voters(self) -> None:
        """After that, any replica may stop. With this short a wait, the command asks the agents only once."""
        if not self.has_clients:
            self.ask("status", "--wait=1ms")

    def hostnames(self, name: str, *lists: str) -> set[str]:
        """The hosts in these lists of `leasehold holder`: `held_by` and `queue`."""
        report = json.loads(self.ask("holder", name, "--json"))
        return {entry["agent"].split("/")[0] for key in lists for entry in report[key]}

    def wait_for_expiry(self, replica: Container) -> None:
        def has_expired(name: str) -> bool:
            time.sleep(1)
            return replica.hostname not in self.hostnames(name, "held_by", "queue")

        for name in (self.program.loop, "report"):
            wait_for(f"the expiry of {name!r} at {replica.name}", lambda name=name: has_expired(name))

    def expect(self, what: str, has_happened: Callable[[], object], delay: float = 0) -> None:
        """It must happen within 5 s in which the cluster grants, and show after the delay.

        A second counts only when a new process has then got a lease. That takes no time on an idle machine. An
        election or a starved machine delays that process as it delays the replicas.
        """
        for second in range(PROGRESS_SECONDS + 1):
            if has_happened():
                return
            if second > 0:
                time.sleep(1)
            self.wait_for_grant()

        time.sleep(delay)
        for replica in self.replicas.values():
            replica.assert_running()
        assert has_happened(), f"the cluster has granted for {PROGRESS_SECONDS} s, but it isn't true that {what}"

    def wait_for_grant(self) -> None:
        self.ask("run", "witness", "--", "true")
